//! `SSESpecification`. RangeKV encrypts no table itself: the administrator declares that all data lies on encrypted volumes.
//!
//! A table only records the request, so that tools find it again in `SSEDescription`. A KMS key is refused, because its owner
//! would expect that disabling the key makes the table unreadable.

use crate::backend::Backend;
use crate::error::{Result, invalid_parameter};
use crate::request::RequestParams;

/// Whether the request turns encryption on or off; `None` = it does not say. Fails if the cluster can't give what it asks for.
pub(crate) async fn read<B: Backend>(
    backend: &B,
    request: &RequestParams<'_>,
) -> Result<Option<bool>> {
    let Some(wanted) = request.nested("SSESpecification")? else {
        return Ok(None);
    };
    wanted.choice("SSEType", &["AES256", "KMS"])?;
    let why = if wanted.has("KMSMasterKeyId") {
        "can't have a KMSMasterKeyId: RangeKV uses no KMS key, and relies on encrypted volumes"
    } else if !wanted.flag("Enabled")? {
        return Ok(Some(false));
    } else if !backend.has_encrypted_volumes().await? {
        "needs encrypted volumes: if all nodes have them, run `rangekv ctl config set encrypted-volumes on`"
    } else {
        return Ok(Some(true));
    };
    invalid_parameter(format!("SSESpecification {why}"))
}
