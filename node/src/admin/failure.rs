//! Why an admin request was not carried out.

use rangekv_proto::RequestError;
use rangekv_router::retry::RouterError;

/// The reason why an admin request was not carried out. Each says in words what would help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum AdminError {
    /// It makes no sense.
    Invalid(String),
    /// What it is about does not exist, or not here.
    NotFound(String),
    /// It was decided by something that has changed.
    Stale(String),
    /// The cluster is not in a state in which it could be done.
    Refused(String),
    /// Another store, or a later moment, may do better; nothing was done.
    Unavailable(String),
    /// It may or may not take effect.
    Unknown(String),
}

impl AdminError {
    /// What to tell people.
    pub fn message(&self) -> &str {
        match self {
            Self::Invalid(why)
            | Self::NotFound(why)
            | Self::Stale(why)
            | Self::Refused(why)
            | Self::Unavailable(why)
            | Self::Unknown(why) => why,
        }
    }
}

impl From<RouterError> for AdminError {
    fn from(error: RouterError) -> Self {
        match error {
            RouterError::Invalid(why) => Self::Refused(why),
            RouterError::OutcomeUnknown(why) | RouterError::ReplyLost(why) => Self::Unknown(why),
            error => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<RequestError> for AdminError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Invalid(why) => AdminError::Refused(why),
            RequestError::OutcomeUnknown(why) => AdminError::Unknown(why),
            error => AdminError::Unavailable(error.to_string()),
        }
    }
}
