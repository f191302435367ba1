//! `meridian node check`: finds the mistakes in a node's files that would fail its start. It changes nothing and opens
//! no port, so it also works beside the running node.

use std::path::Path;

use anyhow::Result;
use meridian_authorities::Authorities;
use meridian_events::AuditTarget;
use meridian_wire::tls::server_name;

use crate::client_ports::ClientPorts;
use crate::config::{NodeConfig, field};
use crate::node::listeners::unusable_identity;
use crate::secrets::NodeCertificate;
use crate::secrets::key_list::KeyFile;

/// Reads the files that `NodeConfig::load` leaves to the start of the node.
///
/// # Errors
/// The first mistake, in one line that names the setting.
pub fn check_files(config: &NodeConfig) -> Result<()> {
    let own_name = server_name(&config.member.name, &config.datacenter.name);
    let data = crate::metadata_copies::first_directory(config);
    let certificate = NodeCertificate::load(&config.tls, &data, own_name.clone()).map_err(unusable_identity)?;
    certificate.identity().check_name(&own_name).map_err(unusable_identity)?;
    ClientPorts::with_tls(config.client_tls.as_ref())?;
    KeyFile::open(config.encryption.keys.clone(), false)?;

    let of_webhooks = config.webhooks.iter().map(|it| ("webhook.ca", &it.ca));
    for (at, ca) in of_webhooks.chain(config.traces.iter().map(|it| ("traces.ca", &it.ca))) {
        if let Some(Err(error)) = ca.as_deref().map(|ca| Authorities::File(ca).load()) {
            return Err(field(at, error.to_string(), "name a file with certificates in PEM form").into());
        }
    }
    let mut directories: Vec<_> = config.disks.iter().map(|disk| ("node.disks", Some(Path::new(&disk.path)))).collect();
    directories.extend(config.access_log.iter().map(|log| ("access_log.file", log.file.parent())));
    if let Some(AuditTarget::File(file)) = &config.exposure.audit {
        directories.push(("audit.file", file.parent()));
    }
    for (at, directory) in directories {
        if let Some(missing) = directory.filter(|it| !it.as_os_str().is_empty() && !it.is_dir()) {
            return Err(field(at, format!("{} is no directory", missing.display()), "create or mount it").into());
        }
    }
    Ok(())
}
