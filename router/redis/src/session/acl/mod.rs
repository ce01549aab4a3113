//! Who is logged in, what that user may do, and what the audit log hears of it.

pub(crate) mod audit_log;
pub(crate) mod login;
pub(crate) mod rights;
pub(crate) mod secrets;
pub(crate) mod users;
