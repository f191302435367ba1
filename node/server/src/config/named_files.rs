//! The files that `node.toml` names, besides those that `meridian init` writes for every node.

use std::path::PathBuf;

use super::NodeFile;

impl NodeFile {
    /// The files that the operator provides, as they are written in `node.toml`. A new node needs them too.
    pub fn named_files(&self) -> Vec<&PathBuf> {
        // Without `..`, so that a new section has to be considered here.
        let Self {
            client_tls,
            traces,
            monitoring,
            kms,
            oidc,
            ldap,
            webhooks,
            version: _,
            cluster: _,
            node: _,
            limits: _,
            timing: _,
            replication: _,
            log: _,
            metadata: _,
            lifecycle: _,
            rest: _,
            encryption: _,
            s3: _,
            access_log: _,
            proxies: _,
            website: _,
            audit: _,
            datacenters: _,
        } = self;
        let mut files = Vec::new();
        files.extend(client_tls.iter().flat_map(|it| &it.further).flat_map(|it| [&it.certificate, &it.key]));
        files.extend(traces.iter().flat_map(|it| &it.ca));
        files.extend(monitoring.iter().map(|it| &it.token));
        files.extend(kms.iter().flat_map(|it| it.ca.iter().chain([&it.token])));
        files.extend(oidc.iter().map(|it| &it.ca));
        files.extend(ldap.iter().flat_map(|it| it.ca.iter().chain([&it.bind_password])));
        files.extend(webhooks.iter().flat_map(|it| [&it.header, &it.ca, &it.credentials]).flatten());
        files
    }
}
