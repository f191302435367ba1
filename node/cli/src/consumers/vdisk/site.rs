//! Finds the datacenter to which a command about a disk is sent.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::select_ok;
use meridian_env::SystemClock;
use meridian_s3_client::{Api, Signer};
use meridian_server::UsageError;
use meridian_server::setup::ReadyDatacenter;
use meridian_vdisk::{Admin, Host, Nodes, Tuning};

use crate::arguments::ConnectionArgs;
use crate::arguments::vdisk::DataArgs;
use crate::client::find_ready;

/// How long the search for the owner of a disk waits for one datacenter.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_BUDGET_MIB_MAX: u32 = 32;

pub struct Sites {
    api: Api,
    /// Empty with `--endpoint`.
    datacenters: Vec<ReadyDatacenter>,
    chosen: Option<String>,
}

/// One datacenter.
pub struct Site {
    pub admin: Admin,
    /// Unknown with `--endpoint`.
    pub name: Option<String>,
    api: Api,
    s3: Vec<String>,
}

impl Sites {
    pub fn new(connection: &ConnectionArgs, chosen: Option<String>) -> Result<Self> {
        let datacenters = match connection.endpoint {
            Some(_) => Vec::new(),
            None => find_ready(connection.ready_file.as_deref())?.datacenters,
        };
        if let Some(name) = &chosen
            && !datacenters.iter().any(|datacenter| datacenter.name == *name)
        {
            bail!(UsageError(format!("--datacenter {name} needs a ready file that lists it, and no --endpoint")));
        }
        Ok(Self { api: connection.client()?.api().clone(), datacenters, chosen })
    }

    /// The datacenter that the user has chosen, by name or by endpoint.
    pub fn chosen(&self) -> Option<Site> {
        let api = self.api.clone();
        match &self.chosen {
            Some(name) => self.named(name),
            None if self.datacenters.is_empty() => {
                Some(Site { admin: Admin::new(api.clone()), name: None, api, s3: Vec::new() })
            }
            None => None,
        }
    }

    pub fn named(&self, name: &str) -> Option<Site> {
        self.datacenters.iter().find(|datacenter| datacenter.name == name).map(|datacenter| self.site(datacenter, 0))
    }

    pub fn first(&self) -> Site {
        self.chosen().unwrap_or_else(|| self.site(&self.datacenters[0], 0))
    }

    pub fn any(&self) -> Admin {
        self.chosen().map_or_else(|| Admin::new(self.api.clone()), |site| site.admin)
    }

    /// The chosen datacenter, or else the owner of `disk`, or else the first that responds.
    pub async fn of(&self, disk: &str) -> Site {
        let mut responding = None;
        for datacenter in self.datacenters.iter().filter(|found| self.chosen.is_none() && !found.nodes.is_empty()) {
            let ask = |node| async move {
                let site = self.site(datacenter, node);
                match site.admin.clone().with_timeout(Duration::ZERO).show(disk).await {
                    Err(error) if error.status.is_none() => Err(()),
                    Err(error) if error.is_transient() => Ok((site.admin.show(disk).await, site)),
                    shown => Ok((shown, site)),
                }
            };
            let first = select_ok((0..datacenter.nodes.len()).map(ask).map(Box::pin));
            match tokio::time::timeout(SEARCH_TIMEOUT, first).await {
                Ok(Ok(((Ok(shown), site), _))) if shown.datacenter == datacenter.name => return site,
                Ok(Ok(((_, site), _))) => responding = responding.or(Some(site)),
                _ => {}
            }
        }
        responding.unwrap_or_else(|| self.first())
    }

    fn site(&self, datacenter: &ReadyDatacenter, first_node: usize) -> Site {
        let (mut rest, s3): (Vec<_>, _) =
            datacenter.nodes.iter().map(|node| (node.rest.clone(), node.s3.clone())).unzip();
        rest.rotate_left(first_node);
        let api = Api::new(rest, self.api.http().clone(), self.api.signer().clone());
        Site { admin: Admin::new(api.clone()), name: Some(datacenter.name.clone()), api, s3 }
    }
}

impl Site {
    pub fn host(&self, name: &str, data: &DataArgs) -> Host {
        let signer = Signer::for_s3(self.api.signer().credentials().clone(), Arc::new(SystemClock::new()));
        let nodes = match [&data.s3, &self.s3].into_iter().find(|endpoints| !endpoints.is_empty()) {
            Some(endpoints) => Nodes::new(endpoints, self.api.http().clone(), signer),
            None => Nodes::through_rest(self.api.endpoints(), self.api.http().clone(), signer),
        };
        let memory_bytes = ((data.memory_mib as usize) << 20) - request_budget_bytes(data) as usize;
        Host { admin: self.admin.clone(), nodes, name: name.to_owned(), memory_bytes, tuning: Tuning::default() }
    }
}

/// The part of `--memory-mib` that is kept for requests in progress.
pub fn request_budget_bytes(data: &DataArgs) -> u32 {
    (data.memory_mib / 4).min(REQUEST_BUDGET_MIB_MAX) << 20
}
