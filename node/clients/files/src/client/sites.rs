//! What a lock needs to hold across datacenters: conditions that the bucket's decider evaluates, and causal tokens.

use bytes::Bytes;
use http::{HeaderMap, Method};
use meridian_types::CausalToken;

use super::{Client, LOCAL_CONDITIONS, path_of};
use crate::error::FileError;

const TOKEN_HEADER: &str = "x-meridian-token";
const AFTER_HEADER: &str = "x-meridian-after";

impl Client {
    /// A client whose conditional writes go to the decider, and fail while that can't be reached.
    pub(crate) fn across_sites(&self) -> Self {
        Self { written: None, ..self.clone() }
    }

    pub(super) fn note_written(&self, method: &Method, response: &HeaderMap) {
        if let Some(written) = self.written.as_ref().filter(|_| !method.is_safe())
            && let Some(token) = response.get(TOKEN_HEADER).and_then(|text| text.to_str().ok())
            && let Ok(token) = CausalToken::from_text(token)
        {
            written.lock().merge(&token);
        }
    }

    /// Returns a token for the writes of the token `earlier` and those of this client. If it `must_see` the earlier
    /// ones, it first waits until its datacenter has them. `key` is an object that it may read.
    ///
    /// # Errors
    /// `Unavailable` if they do not arrive.
    pub(crate) async fn pass_on(
        &self,
        (bucket, key): (&str, &str),
        earlier: &str,
        must_see: bool,
    ) -> Result<String, FileError> {
        let Some(written) = &self.written else { return Ok(earlier.to_owned()) };
        let own = written.lock().clone();
        let mut all = CausalToken::from_text(earlier).unwrap_or_default();
        all.merge(&own);
        if must_see && all != own {
            // The second header keeps the read in this datacenter.
            let headers = [(AFTER_HEADER, earlier.to_owned()), (LOCAL_CONDITIONS.0, LOCAL_CONDITIONS.1.to_owned())];
            let response = self.repeat(Method::HEAD, &path_of(bucket, key), &headers, Bytes::new()).await.0?;
            // An import brings the tokens of another cluster.
            if response.status() == http::StatusCode::BAD_REQUEST {
                all = own;
            }
            written.lock().merge(&all);
        }
        Ok(if all.is_empty() { String::new() } else { all.to_text() })
    }
}
