//! Calls DynamoDB's API, or another server of it. `object_store` finds the credentials and signs, so no SDK is needed.

use super::text;
use crate::{Error, Result, TransferContext};
use object_store::ClientOptions;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{HttpClient, HttpConnector, HttpRequest, ReqwestConnector};
use rangekv_router_dynamo::{TARGET, target_of};
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use reqwest::{Method, Url};
use serde_json::Value as Json;
use std::time::{Duration, Instant};

/// A call that may succeed later is tried again for so long.
const RETRY_FOR: Duration = Duration::from_secs(600);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Exceptions after which another try may succeed.
const PASSING: [&str; 4] = [
    "LimitExceededException",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "ThrottlingException",
];

/// A client of DynamoDB's API.
pub struct Client {
    /// The URLs for tables, and for streams.
    endpoints: [String; 2],
    region: String,
    credentials: AwsCredentialProvider,
    http: HttpClient,
}

/// The body of an answer. The error is the name of an exception that no other try avoids, and a sentence about it.
pub type ApiAnswer = Result<Json, (String, String)>;

/// An error with its causes.
fn explained(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |it| it.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

impl Client {
    /// Without an `endpoint`, it calls Amazon. Credentials and the usual region come from the environment, or from the machine's role.
    pub fn new(endpoint: Option<&str>, region: Option<&str>) -> Result<Client> {
        // The second call finds it installed.
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange; docs/reference/security.md says so"
        )]
        drop(rustls::crypto::ring::default_provider().install_default());
        let mut settings = AmazonS3Builder::from_env().with_bucket_name("none");
        let usual_region = settings.get_config_value(&AmazonS3ConfigKey::Region);
        let region = region.map(str::to_owned).or(usual_region);
        if endpoint.is_none() && region.is_none() {
            let why = "name the table's region with AWS_REGION or --source-region";
            return Err(Error::Refused(why.into()));
        }
        let region = region.unwrap_or("us-east-1".into());
        let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
        let endpoints = ["", "streams."].map(|service| match endpoint {
            Some(url) => url.to_owned(),
            None => format!("https://{service}dynamodb.{region}.amazonaws.com{suffix}"),
        });
        let url = &endpoints[0];
        if url.contains('@') {
            let why = "--source-endpoint takes no user or password: see AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            return Err(Error::Refused(why.into()));
        }
        if !Url::parse(url).is_ok_and(|it| it.has_host() && it.scheme().starts_with("http")) {
            let why = format!("'{url}' is no URL, such as http://localhost:8000");
            return Err(Error::Refused(why));
        }
        let access_key = settings.get_config_value(&AmazonS3ConfigKey::AccessKeyId);
        if !url.contains("amazonaws.com") && access_key.is_none() {
            // A server without access keys takes any signature.
            settings = settings
                .with_access_key_id("anonymous")
                .with_secret_access_key("anonymous");
        }
        let refused = |error: object_store::Error| Error::Refused(explained(&error));
        let options = ClientOptions::new()
            .with_allow_http(true)
            .with_timeout(Duration::from_secs(60));
        Ok(Client {
            endpoints,
            region,
            credentials: settings.build().map_err(refused)?.credentials().clone(),
            http: ReqwestConnector::default()
                .connect(&options)
                .map_err(refused)?,
        })
    }

    /// The URL for tables.
    pub fn endpoint(&self) -> &str {
        &self.endpoints[0]
    }

    /// One try. The outer error may pass.
    pub fn try_once(
        &self,
        process: &TransferContext<'_>,
        operation: &str,
        body: &Json,
    ) -> Result<ApiAnswer> {
        let (target, refused) = (target_of(operation), |why: String| Error::Refused(why));
        let url = &self.endpoints[usize::from(target != TARGET)];
        let unavailable = |error: &dyn std::error::Error| {
            Error::Unavailable(format!("{url}: {}", explained(error)))
        };
        let mut request = HttpRequest::new(body.to_string().into());
        *request.method_mut() = Method::POST;
        let invalid = |error| refused(format!("'{url}': {error}"));
        *request.uri_mut() = url.parse().map_err(invalid)?;
        let name = HeaderValue::from_str(&format!("{target}{operation}")).expect("our own text");
        let content_type = HeaderValue::from_static("application/x-amz-json-1.0");
        request.headers_mut().insert("x-amz-target", name);
        request.headers_mut().insert(CONTENT_TYPE, content_type);
        let (status, bytes) = process.runtime.block_on(async {
            let credential = self.credentials.get_credential().await.map_err(|error| {
                let advice =
                    "`aws configure export-credentials --format env` prints those of a profile";
                Error::Unavailable(format!(
                    "there are no credentials for AWS; {advice}: {}",
                    explained(&error)
                ))
            })?;
            let signed = AwsAuthorizer::new(&credential, "dynamodb", &self.region)
                .try_authorize(&mut request, None);
            signed.map_err(|error| refused(explained(&error)))?;
            let response = self.http.execute(request).await;
            let response = response.map_err(|error| unavailable(&error))?;
            let (status, body) = (response.status(), response.into_body().bytes().await);
            Ok::<_, Error>((status, body.map_err(|error| unavailable(&error))?))
        })?;
        let json: Json = serde_json::from_slice(&bytes).unwrap_or_default();
        if !(json.is_object() && (status.is_success() || json["__type"].is_string())) {
            let why = format!(
                "{url} does not answer {operation} as DynamoDB does: {status} {:.100}",
                bytes.escape_ascii().to_string()
            );
            return Err(if status.is_server_error() {
                Error::Unavailable(why)
            } else {
                refused(why)
            });
        }
        if status.is_success() {
            return Ok(Ok(json));
        }
        let exception = text(&json["__type"]).rsplit('#').next().unwrap_or_default();
        let message = json["message"].as_str().unwrap_or(text(&json["Message"]));
        let message = message.trim_end_matches('.');
        let why = format!("{url} answers {operation} with {exception}: {message}");
        if status.is_server_error() || PASSING.contains(&exception) {
            return Err(Error::Unavailable(why));
        }
        Ok(Err((exception.to_owned(), why)))
    }

    /// Tries until the server answers.
    pub fn ask(
        &self,
        process: &TransferContext<'_>,
        operation: &str,
        body: &Json,
    ) -> Result<ApiAnswer> {
        let (began, mut pause) = (Instant::now(), Duration::from_millis(50));
        loop {
            process.stop.check()?;
            match self.try_once(process, operation, body) {
                Err(Error::Unavailable(why)) if began.elapsed() < RETRY_FOR => {
                    if pause < PAUSE_MAX && 2 * pause >= PAUSE_MAX {
                        process.warn(&format!("{why}. Trying again"));
                    }
                    std::thread::sleep(pause);
                    pause = PAUSE_MAX.min(2 * pause);
                }
                answer => return answer,
            }
        }
    }

    /// The body of an answer that must succeed.
    pub fn call(
        &self,
        process: &TransferContext<'_>,
        operation: &str,
        body: &Json,
    ) -> Result<Json> {
        self.ask(process, operation, body)?
            .map_err(|(_, why)| Error::Refused(why))
    }
}
