//! Who is logged in, what that user may do, and what the audit log hears of it.

pub(crate) mod audited;
pub(crate) mod login;
pub(crate) mod rights;
pub(crate) mod secrets;
pub(crate) mod users;
