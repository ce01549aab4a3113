//! Changes of the cluster's [metadata](crate::metadata).

use super::failure::AdminError;
use super::{CALL_TIME_MAX, ClusterAdmin, POLL_INTERVAL, read_state};
use crate::metadata::lease;
use crate::secrets::{close_default_user, read_password};
use bytes::Bytes;
use rangekv_proto::internal::MetadataSet;
use rangekv_router_redis::users;
use std::collections::BTreeMap;

impl ClusterAdmin<'_> {
    /// Undoes all changes of Redis's user `default`, for administrators who have locked themselves out. In the same write, the user
    /// gets the password in this node's file, or else that of another node.
    pub async fn reset_default_user(&self) -> Result<(), AdminError> {
        let refused = |why| AdminError::Refused(format!("{}: {why}", self.node.identity.name));
        let password = read_password(self.node).await.map_err(refused)?;
        self.change_metadata(|records| {
            records.remove(&users::record_name(users::DEFAULT));
            close_default_user(records, password.clone());
            Ok(())
        })
        .await
    }

    /// Changes the metadata by `edit`, which is called again if another change came first. Returns when all nodes
    /// that answer within a second use the result. If `edit` fails, nothing is changed.
    pub async fn change_metadata<T>(
        &self,
        mut edit: impl FnMut(&mut BTreeMap<String, Bytes>) -> Result<T, AdminError>,
    ) -> Result<T, AdminError> {
        let (node, metadata) = (self.node, &self.node.metadata);
        let began = node.world.uptime();
        let mut changes_a_user = false;
        let edited = loop {
            let old = metadata.read(node, CALL_TIME_MAX).await?;
            let mut new = MetadataSet {
                revision: old.revision + 1,
                records: old.records.clone(),
            };
            let edited = edit(&mut new.records)?;
            let is_same = new.records == old.records;
            changes_a_user |= users::changes_a_user(&old.records, &new.records);
            let write = || metadata.write(node, old.revision, new, CALL_TIME_MAX);
            if is_same || write().await? {
                break edited;
            }
            if node.world.since(began) > CALL_TIME_MAX {
                let why = "too many clients change users, keys and settings at the same time";
                return Err(AdminError::Unavailable(why.into()));
            }
        };
        let written = node.world.uptime();
        let unknown = |why: &str| AdminError::Unknown(format!("the change is stored, but {why}"));
        // A store that registers after this reads the change from range 1.
        let state = read_state(node).await;
        let state = state.map_err(|failure| unknown(failure.message()))?;
        let lacking = loop {
            if let Some(lacking) = metadata.spread(node, &state.stores).await {
                break lacking;
            }
            if node.world.since(began) > CALL_TIME_MAX {
                return Err(unknown("no majority of the stores has confirmed it"));
            }
            node.world.sleep(POLL_INTERVAL).await;
        };
        // late-logins-are-provisional: a store that lacks the change must no longer take its copy for current.
        if changes_a_user && !lacking.is_empty() {
            let rest = lease::CURRENT.saturating_sub(node.world.since(written));
            node.world.sleep(rest).await;
        }
        Ok(edited)
    }
}
