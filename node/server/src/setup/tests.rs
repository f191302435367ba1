//! Tests of the files that `meridian init` writes.

use super::*;
use crate::config::NodeConfig;
use crate::setup::sites::EqualSites;

fn equal(datacenters: u16, nodes: u16, racks: u16) -> EqualSites {
    EqualSites::numbered(datacenters, nodes, racks, "127.0.0.1").unwrap()
}

fn plan(directory: &Path) -> ClusterPlan {
    ClusterPlan {
        disks: Vec::new(),
        directory: directory.to_owned(),
        name: "test".into(),
        sites: equal(3, 1, 1).sites().unwrap(),
        port_base: 9000,
        partitions: 4,
        code: None,
        wan_address: None,
        public_address: None,
        limits: LimitsSection::default(),
        rest: RestSection::default(),
        tls: false,
    }
}

#[test]
fn internal_wan_and_public_addresses_may_differ() {
    let dir = tempfile::tempdir().unwrap();
    let named = |address: &str| ClusterPlan {
        sites: EqualSites { address: address.into(), ..equal(3, 1, 1) }.sites().unwrap(),
        wan_address: Some("{node}.wan.example".into()),
        public_address: Some("127.0.0.1".into()),
        ..plan(dir.path())
    };
    assert!(named("no host").write().unwrap_err().to_string().contains("write host:port"));
    let ready = named("{node}.{datacenter}.example").write().unwrap();
    assert_eq!(ready.datacenters[1].s3, "http://127.0.0.1:9100");
    let config = NodeConfig::load(&node_files(dir.path()).unwrap()[1]).unwrap();
    assert_eq!(config.member.grpc.to_string(), "dc-b-1.dc-b.example:9102");
    assert_eq!(config.others[0].nodes[0].bulk.to_string(), "dc-a-1.wan.example:9003");
}

#[test]
fn nodes_with_hosts_of_their_own_may_share_the_ports() {
    let dir = tempfile::tempdir().unwrap();
    let same = EqualSites { same_ports: true, ..equal(3, 3, 1) };
    assert!(same.sites().unwrap_err().to_string().contains("a host of its own"));
    let sites = EqualSites { address: "{node}.example".into(), ..same }.sites().unwrap();
    let same = ClusterPlan { sites, ..plan(dir.path()) };
    let shared = ClusterPlan { wan_address: Some("{datacenter}.example".into()), ..same.clone() };
    assert!(shared.write().unwrap_err().to_string().contains("a host of its own"));
    let published = ClusterPlan {
        directory: dir.path().join("other"),
        public_address: Some("{datacenter}.s3".into()),
        ..same.clone()
    };
    assert_eq!(published.write().unwrap().datacenters[1].nodes[2].rest, "http://dc-b.s3:9001");
    let ready = same.write().unwrap();
    let all: Vec<&str> = ready.datacenters.iter().flat_map(|dc| dc.nodes.iter().map(|it| it.s3.as_str())).collect();
    assert_eq!((all.len(), all[0], all[8]), (9, "http://dc-a-1.example:9000", "http://dc-c-3.example:9000"));
}

#[test]
fn a_written_cluster_loads_and_has_the_documented_ports() {
    let dir = tempfile::tempdir().unwrap();
    let ready = plan(dir.path()).write().unwrap();
    assert_eq!(ready.datacenters[1].s3, "http://127.0.0.1:9100");
    assert_eq!(ready.datacenters[2].nodes[0].rest, "http://127.0.0.1:9201");
    let files = node_files(dir.path()).unwrap();
    assert_eq!(files.len(), 3);
    let config = NodeConfig::load(&files[2]).unwrap();
    assert_eq!((config.datacenter.name.as_str(), config.code), ("dc-c", meridian_control::ConfiguredCode::Auto));
    assert_eq!(config.secrets.access_key, ready.access_key);
    assert!(plan(dir.path()).write().unwrap_err().to_string().contains("already holds"));
}

#[test]
fn the_client_ports_get_certificates_if_tls_is_requested() {
    let dir = tempfile::tempdir().unwrap();
    let ready = ClusterPlan { tls: true, ..plan(dir.path()) }.write().unwrap();
    assert_eq!(ready.datacenters[1].nodes[0].rest, "https://127.0.0.1:9101");
    assert!(ready.ca_pem.unwrap().starts_with("-----BEGIN CERTIFICATE-----"));
    for path in node_files(dir.path()).unwrap() {
        let config = NodeConfig::load(&path).unwrap();
        assert!(config.client_tls.as_ref().unwrap().certificate.starts_with(dir.path()));
        crate::client_ports::ClientPorts::open(&config).unwrap().tls.unwrap();
    }
}

#[test]
fn the_error_for_an_unsatisfiable_replica_code_names_what_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let refusal = |code: &str| {
        let plan = ClusterPlan { code: Some(code.parse().unwrap()), ..plan(dir.path()) };
        plan.write().unwrap_err().to_string()
    };
    assert!(refusal("300").contains("300 needs three copies in other datacenters; the cluster has two"));
    assert!(refusal("010").contains("010 needs a second rack in dc-a; it has one"));
    assert!(refusal("001").contains("001 needs a second node in any one rack of dc-a; it has one"));
}

#[test]
fn a_plan_describes_which_losses_the_cluster_survives() {
    let dir = tempfile::tempdir().unwrap();
    let survives = |datacenters, nodes, racks, code: Option<&str>| {
        let code = code.map(|code| code.parse().unwrap());
        ClusterPlan { sites: equal(datacenters, nodes, racks).sites().unwrap(), code, ..plan(dir.path()) }.survives()
    };
    for (datacenters, nodes, racks, code, expected) in [
        (1, 1, 1, None, "nothing"),
        (1, 3, 1, None, "001 survives: any one node of a datacenter may fail, and reads and writes go on."),
        (1, 3, 1, Some("000"), "no node may fail"),
        (1, 2, 1, None, "writes may wait"),
        (1, 3, 2, Some("010"), "writes may wait"), // the second rack has one node
        (3, 3, 3, None, "210 survives: any one node of a datacenter may fail, and reads and writes go on; any two"),
        (
            3,
            3,
            2,
            None,
            "201 survives: any one node of a datacenter may fail, and reads and writes go on; any two datacenters",
        ),
        (2, 1, 1, None, "100 survives: any one datacenter may fail"),
    ] {
        let line = survives(datacenters, nodes, racks, code);
        assert!(line.contains(expected), "{line}");
    }
}

#[test]
fn named_datacenters_of_more_than_ten_nodes_get_more_ports() {
    let dir = tempfile::tempdir().unwrap();
    let named = |names: [&str; 2]| {
        let sites = EqualSites { names: names.map(str::to_owned).into(), ..equal(1, 11, 1) }.sites().unwrap();
        ClusterPlan { sites, ..plan(dir.path()) }
    };
    assert!(named(["ams", "ams"]).write().unwrap_err().to_string().contains("named twice"));
    let too_high = ClusterPlan { port_base: 65_300, ..named(["ams", "fra"]) };
    assert!(too_high.write().unwrap_err().to_string().contains("do not fit"));
    let ready = named(["ams", "fra"]).write().unwrap();
    assert_eq!(ready.datacenters[0].nodes[10].s3, "http://127.0.0.1:9100");
    assert_eq!((ready.datacenters[1].region.as_str(), &*ready.datacenters[1].s3), ("fra", "http://127.0.0.1:9200"));
    let config = NodeConfig::load(&node_files(dir.path()).unwrap()[21]).unwrap();
    assert_eq!((config.member.name.as_str(), config.code), ("fra-11", meridian_control::ConfiguredCode::Auto));
}

#[test]
fn listed_hosts_become_datacenters_of_different_sizes_with_a_code_that_all_can_meet() {
    let dir = tempfile::tempdir().unwrap();
    let sites = Site::parse_hosts("ams a.example east\nams b.example west\nfra 10.0.0.7\nams c.example north");
    let ready = ClusterPlan { sites: sites.unwrap(), tls: true, ..plan(dir.path()) }.write().unwrap();
    assert_eq!(ready.datacenters[0].nodes[2].s3, "https://c.example:9000");
    let config = NodeConfig::load(&node_files(dir.path()).unwrap()[3]).unwrap();
    assert_eq!((config.member.name.as_str(), &*config.member.grpc.to_string()), ("fra-1", "10.0.0.7:9002"));
    assert_eq!(
        (config.others[0].nodes[1].rack.as_str(), config.code),
        ("west", meridian_control::ConfiguredCode::Auto)
    );
}

#[test]
fn nodes_get_racks_round_robin_and_ports_by_node_number() {
    let dir = tempfile::tempdir().unwrap();
    let plan =
        ClusterPlan { sites: equal(3, 5, 2).sites().unwrap(), code: Some("111".parse().unwrap()), ..plan(dir.path()) };
    let ready = plan.write().unwrap();
    assert_eq!(ready.datacenters[1].nodes[4].s3, "http://127.0.0.1:9140");
    let files = node_files(dir.path()).unwrap();
    assert_eq!(files.len(), 15);
    let config = NodeConfig::load(&files[9]).unwrap();
    assert_eq!((config.member.name.as_str(), config.member.id), ("dc-b-5", meridian_types::NodeId(5)));
    let racks: Vec<_> = config.datacenter.nodes.iter().map(|node| node.rack.as_str()).collect();
    assert_eq!(racks, ["rack-1", "rack-2", "rack-1", "rack-2", "rack-1"]);
}
