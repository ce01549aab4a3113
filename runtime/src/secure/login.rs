//! The credentials with which a command or a node calls a store over gRPC.

use rangekv_net::dial::Dialer;
use tonic::metadata::AsciiMetadataValue;

/// Credentials that were read.
pub struct ClientCredentials {
    /// Has the certificate.
    pub dialer: Dialer,
    /// The header with the token, if there is one.
    pub authorization: Option<AsciiMetadataValue>,
}

impl ClientCredentials {
    /// A request that carries the token, if there is one.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(value) = &self.authorization {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        request
    }
}
