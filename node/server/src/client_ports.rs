//! The certificate, access log, limits and metrics of the client ports. The ports are configured in `node.toml`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_http_listener::{
    AccessLog, ClientSlots, ClientTls, IdentityFiles, KeyLimits, ListenerCounts, REQUESTS_MAX,
};
use meridian_rest::NodeMetrics;
use meridian_workers::Health;
use metrics::Label;

use crate::config::{AccessLogSection, ClientTlsSection, ConfigError, NodeConfig, field};
use crate::lifetime::Lifetime;

/// The shared state of the S3 and the REST port of a node.
#[derive(Debug, Clone)]
pub struct ClientPorts {
    pub tls: Option<Arc<ClientTls>>,
    pub s3: Arc<ListenerCounts>,
    pub rest: Arc<ListenerCounts>,
    pub website: Arc<ListenerCounts>,
    pub access: Option<Arc<AccessLog>>,
    pub key_limits: Arc<KeyLimits>,
    /// Slots for requests that are not authenticated yet.
    pub unauthenticated: Arc<ClientSlots>,
    /// It is opened later, with the data directory.
    pub audit: Option<Arc<meridian_events::Audit>>,
}

impl ClientPorts {
    /// Reads the certificate and opens the log, if they are configured.
    ///
    /// # Errors
    /// If a file can't be opened or is invalid. The message is one line that names the file and says how to
    /// correct the problem.
    pub fn open(config: &NodeConfig) -> Result<Self, ConfigError> {
        let open = |section: &AccessLogSection| {
            AccessLog::open(section.file.clone()).map_err(|failure| {
                let problem = format!("{} can't be appended to: {failure}", section.file.display());
                field("access_log.file", problem, "name a file in an existing directory, or remove the setting")
            })
        };
        let access = config.access_log.as_ref().map(open).transpose()?.map(Arc::new);
        let key_limits = Arc::new(KeyLimits::new(config.limits.requests_per_key_max, REQUESTS_MAX));
        Ok(Self { access, key_limits, ..Self::with_tls(config.client_tls.as_ref())? })
    }

    pub(crate) fn with_tls(section: Option<&ClientTlsSection>) -> Result<Self, ConfigError> {
        let open = |section: &ClientTlsSection| {
            let files = |certificate: &PathBuf, key: &PathBuf| IdentityFiles {
                certificate: certificate.clone(),
                key: key.clone(),
            };
            let further = section.further.iter().map(|one| files(&one.certificate, &one.key)).collect();
            ClientTls::open(files(&section.certificate, &section.key), further)
        };
        let tls = section.map(open).transpose().map_err(|failure| {
            let advice = "name a chain of certificates and its key, both in PEM form";
            field("client_tls", failure.to_string(), advice)
        })?;
        Ok(Self {
            tls: tls.map(Arc::new),
            s3: Arc::default(),
            rest: Arc::default(),
            website: Arc::default(),
            access: None,
            audit: None,
            key_limits: Arc::default(),
            unauthenticated: ClientSlots::of_requests(),
        })
    }

    /// Reloads the certificate when its files change, and reopens the log when its file is renamed. Runs until the
    /// future is dropped.
    pub async fn follow(self, health: Health) {
        let tls = async {
            match self.tls {
                Some(tls) => tls.follow(health).await,
                None => std::future::pending().await,
            }
        };
        let access = async {
            if let Some(log) = self.access {
                log.follow().await;
            }
        };
        tokio::join!(tls, access);
    }

    /// The lifetime of each certificate that clients get, also of those in the chains, with a name for it.
    pub fn lifetimes(&self) -> Vec<(String, Lifetime)> {
        let mut lifetimes = Vec::new();
        for (file, chain) in self.tls.iter().flat_map(|tls| tls.chains()) {
            for (certificate, number) in chain.iter().zip(1..) {
                let name = format!("certificate {number} in {}", file.display());
                lifetimes.extend(Lifetime::of(certificate).map(|lifetime| (name, lifetime)));
            }
        }
        lifetimes
    }

    /// Copies the counters of both ports to the metrics that `/metrics` serves.
    pub fn show(&self, metrics: &NodeMetrics) {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        for (port, counts) in [("s3", &self.s3), ("rest", &self.rest), ("website", &self.website)] {
            let port = Label::new("port", port);
            metrics.gauge("meridian_connections", vec![port.clone()]).set(count(&counts.connections) as f64);
            let refused = metrics.counter("meridian_connections_refused_total", vec![port.clone()]);
            refused.absolute(count(&counts.connections_refused));
            let evicted = metrics.counter("meridian_connections_evicted_total", vec![port.clone()]);
            evicted.absolute(count(&counts.connections_evicted));
            for (outcome, counter) in [
                ("ok", &counts.handshakes_ok),
                ("failed", &counts.handshakes_failed),
                ("late", &counts.handshakes_late),
                ("refused", &counts.handshakes_refused),
            ] {
                let labels = vec![port.clone(), Label::new("outcome", outcome)];
                metrics.counter("meridian_tls_handshakes_total", labels).absolute(count(counter));
            }
        }
        let slowed = metrics.counter("meridian_requests_over_key_limit_total", Vec::new());
        slowed.absolute(count(&self.key_limits.refused));
        let evicted = metrics.counter("meridian_unauthenticated_requests_evicted_total", Vec::new());
        evicted.absolute(self.unauthenticated.evicted());
        if let Some(audit) = &self.audit {
            metrics.gauge("meridian_audit_waiting_records", Vec::new()).set(audit.waiting() as f64);
        }
        if let Some(log) = &self.access {
            for (outcome, counter) in [("written", &log.counts.written), ("dropped", &log.counts.dropped)] {
                let labels = vec![Label::new("outcome", outcome)];
                metrics.counter("meridian_access_log_lines_total", labels).absolute(count(counter));
            }
        }
        if let Some(ends_unix_ms) = self.lifetimes().iter().map(|(_, lifetime)| lifetime.ends_unix_ms).min() {
            metrics.gauge("meridian_client_certificate_expiry_seconds", Vec::new()).set((ends_unix_ms / 1000) as f64);
        }
        if let Some(tls) = &self.tls {
            for (outcome, counter) in [("ok", &tls.counts.reloaded), ("failed", &tls.counts.reload_failed)] {
                let labels = vec![Label::new("outcome", outcome)];
                metrics.counter("meridian_tls_reloads_total", labels).absolute(count(counter));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_certificate_is_a_configuration_error() {
        let (certificate, key) = ("/nowhere/cert.pem".into(), "/nowhere/key.pem".into());
        let section = ClientTlsSection { certificate, key, further: Vec::new() };
        let failure = ClientPorts::with_tls(Some(&section)).unwrap_err().to_string();
        assert!(failure.starts_with("client_tls: read /nowhere/cert.pem"), "{failure}");
        assert!(ClientPorts::with_tls(None).unwrap().tls.is_none());
    }

    #[test]
    fn the_metrics_include_the_counters_of_both_ports() {
        let (ports, metrics) = (ClientPorts::with_tls(None).unwrap(), NodeMetrics::new());
        ports.rest.handshakes_late.fetch_add(3, Ordering::Relaxed);
        ports.show(&metrics);
        let text = metrics.render();
        assert!(text.contains("meridian_tls_handshakes_total{port=\"rest\",outcome=\"late\"} 3"), "{text}");
        assert!(text.contains("meridian_connections{port=\"s3\"} 0"), "{text}");
    }
}
