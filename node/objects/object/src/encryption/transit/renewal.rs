//! Renews the token for the KMS, and finds out early that it is going to end.
//!
//! Source: <https://openbao.org/api-docs/auth/token/>

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Method, StatusCode};
use meridian_workers::{Next, WorkError, Worker};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::Transit;

/// How often the file is read. A new token may last only seconds.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(3600);
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The end of a token is announced at most this early.
const NOTICE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Longer times count as this one.
const LIFE_S_MAX: u64 = 100 * 365 * 24 * 3600;

/// When a token ends unless it is renewed.
#[derive(Debug, Clone, Copy)]
pub(super) struct TokenEnd {
    at: Instant,
    /// The time for which it was issued.
    life: Duration,
}

impl TokenEnd {
    /// The time left, once that is less than a tenth of the token's life. An agent has replaced the token by then.
    pub fn near(&self) -> Option<Duration> {
        Some(self.at.saturating_duration_since(Instant::now())).filter(|left| *left < NOTICE_MAX.min(self.life / 10))
    }
}

pub(crate) struct TokenRenewal {
    transit: Arc<Transit>,
    token: Option<HeaderValue>,
    due: Instant,
}

impl TokenRenewal {
    pub(in crate::encryption) fn new(transit: Arc<Transit>) -> Self {
        Self { transit, token: None, due: Instant::now() }
    }

    async fn ask(&self, method: Method, call: &str) -> Result<Value, String> {
        let server = self.transit.config.url.split("/v1/").next().unwrap_or_default();
        match self.transit.send(method, format!("{server}/v1/auth/token/{call}"), json!({})).await? {
            (StatusCode::OK, reply) => Ok(reply),
            (status, _) => Err(format!("{call}: {status}")),
        }
    }

    /// Returns the time until the next renewal.
    async fn renew(&self) -> Result<Duration, String> {
        let seconds = |value: &Value| Duration::from_secs(value.as_u64().unwrap_or(0).min(LIFE_S_MAX));
        let found = self.ask(Method::GET, "lookup-self").await?;
        if found["data"]["expire_time"].is_null() {
            return Ok(RENEWAL_INTERVAL_MAX);
        }
        let (mut left, life) = (seconds(&found["data"]["ttl"]), seconds(&found["data"]["creation_ttl"]));
        let note = |left| *self.transit.token_end.lock() = Some(TokenEnd { at: Instant::now() + left, life });
        note(left);
        if found["data"]["renewable"] == true {
            left = seconds(&self.ask(Method::POST, "renew-self").await?["auth"]["lease_duration"]);
            note(left);
        }
        Ok(RENEWAL_INTERVAL_MAX.min(left / 3))
    }
}

impl Worker for TokenRenewal {
    fn name(&self) -> String {
        "renew the token for the KMS".to_owned()
    }

    /// It never fails: `Transit::probe` reports a token that does not work, or is about to end.
    async fn step(&mut self) -> Result<Next, WorkError> {
        let token = self.transit.token().await.ok();
        if token != self.token {
            (self.token, self.due) = (token, Instant::now());
            *self.transit.token_end.lock() = None;
        }
        if self.due <= Instant::now() {
            let pause =
                self.renew().await.inspect_err(|reason| tracing::warn!(reason, "the KMS token was not renewed"));
            self.due = Instant::now() + pause.unwrap_or(RETRY_PAUSE);
        }
        Ok(Next::After(LOOK_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_token_is_announced_in_its_last_tenth_and_at_most_a_week_early() {
        let days = |count: u64| Duration::from_secs(count * 24 * 3600);
        let is_near = |(left, life)| TokenEnd { at: Instant::now() + days(left), life: days(life) }.near().is_some();
        assert_eq!([(3, 32), (4, 32), (6, 365), (8, 365)].map(is_near), [true, false, true, false]);
    }
}
