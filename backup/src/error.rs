//! Why a backup, a restore or a check has failed. Each text names the thing at fault, and the way on.

use crate::archive::{ENCRYPTED, NEWER};
use chrono::{DateTime, SecondsFormat};

/// The cause of a failed backup, restore or check.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The target does not answer, or refuses. Another try may succeed.
    #[error("{0}")]
    Target(String),
    /// The cluster does not answer, or is in no state for it now. Another try may succeed.
    #[error("{0}")]
    Cluster(String),
    /// An object is missing or damaged, can't be decrypted, or was written by somebody else.
    #[error("object {number:012} of {target} {fault}{}", way_on(*last_point_ms))]
    Object {
        /// The archive.
        target: String,
        /// The object's number.
        number: u64,
        /// What is wrong, as the end of a sentence.
        fault: String,
        /// The newest restore point that does not need the object, ms since the Unix epoch.
        last_point_ms: Option<u64>,
    },
    /// What was asked can't be done. Another try would fail as well.
    #[error("{0}")]
    Refused(String),
}

/// The end of an error that [shuts a cluster out](Error::shuts_out).
pub(crate) const SHUT_OUT: &str = "This cluster writes no more backups there. Stop one of the two, or give it its own --backup-to. \
    Then run `rangekv backup reset` in this cluster";

/// The end of an error that says that a point is newer than the cluster.
pub(crate) const FINALIZE: &str = "upgrade all nodes, then run `rangekv ctl upgrade finalize`";

/// The result of this crate's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Whether another try may succeed.
    pub fn is_passing(&self) -> bool {
        matches!(self, Error::Target(_) | Error::Cluster(_))
    }

    /// Whether a copy of the cluster writes to the archive, so that this cluster must not.
    pub fn shuts_out(&self) -> bool {
        matches!(self, Error::Refused(why) if why.ends_with(SHUT_OUT))
    }

    /// The error that [shuts a cluster out](Self::shuts_out), if this is its text.
    pub fn of_shut_out(text: &str) -> Option<Error> {
        Some(Error::Refused(text.into())).filter(Error::shuts_out)
    }

    /// Whether another key would read the object.
    pub fn lacks_key(&self) -> bool {
        matches!(self, Error::Object { fault, .. } if fault.starts_with(ENCRYPTED))
    }

    /// Whether a newer program would read the object, or a newer cluster take the point.
    pub fn needs_upgrade(&self) -> bool {
        matches!(self, Error::Object { fault, .. } if fault.ends_with(NEWER))
            || matches!(self, Error::Refused(why) if why.ends_with(FINALIZE))
    }
}

fn way_on(last_point_ms: Option<u64>) -> String {
    match last_point_ms.map(time_text) {
        Some(time) => format!(". The last point that can still be restored is {time}"),
        None => ". No restore point can be read like this".into(),
    }
}

/// Milliseconds since the Unix epoch as RFC 3339 has them, in UTC: `2026-03-01T14:02:59.250Z`.
pub fn time_text(ms: u64) -> String {
    match i64::try_from(ms).map(DateTime::from_timestamp_millis) {
        Ok(Some(time)) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        _ => format!("{ms} ms"),
    }
}
