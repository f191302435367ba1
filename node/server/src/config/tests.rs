//! Mistakes in `node.toml` and their error messages.

use super::*;

fn member(id: u32, name: &str, port: u16) -> MemberSection {
    let address = |n| Address::new("127.0.0.1", port + n).unwrap();
    MemberSection {
        id,
        name: name.into(),
        rack: "r1".into(),
        s3: address(0),
        rest: address(1),
        grpc: address(2),
        bulk: address(3),
        gossip: address(4),
    }
}

fn file() -> NodeFile {
    NodeFile {
        version: 1,
        cluster: ClusterSection {
            name: "t".into(),
            id: "0".repeat(32),
            partitions: 4,
            groups: None,
            replication: "100".into(),
            replication_is_named: false,
            account: None,
        },
        node: NodeSection {
            name: "dc-a-1".into(),
            data: "data".into(),
            tls: "tls".into(),
            secrets: "secrets.toml".into(),
            feature_level_max: None,
            test_only_feature_level: None,
            smart_reports: None,
            disks: Vec::new(),
            joins: false,
            datacenter_joins: false,
        },
        limits: LimitsSection::default(),
        replication: ReplicationSection::default(),
        log: LogSection::default(),
        metadata: Default::default(),
        lifecycle: LifecycleSection::default(),
        rest: RestSection::default(),
        encryption: EncryptionSection::default(),
        s3: S3Section::default(),
        client_tls: None,
        access_log: None,
        traces: None,
        webhooks: Vec::new(),
        proxies: None,
        website: None,
        monitoring: None,
        audit: None,
        kms: None,
        oidc: None,
        ldap: None,
        timing: TimingSection::default(),
        datacenters: vec![
            DatacenterSection { id: 1, name: "dc-a".into(), nodes: vec![member(1, "dc-a-1", 9000)] },
            DatacenterSection { id: 2, name: "dc-b".into(), nodes: vec![member(1, "dc-b-1", 9100)] },
        ],
    }
}

fn secrets() -> Secrets {
    Secrets {
        access_key: "a".into(),
        secret_key: "s".into(),
        gossip_key: "00".repeat(32),
        cluster_key: "01".repeat(32),
    }
}

fn refusal(change: impl FnOnce(&mut NodeFile)) -> String {
    let mut file = file();
    change(&mut file);
    NodeConfig::check(file, Path::new("/x"), secrets()).unwrap_err().to_string()
}

#[test]
fn a_valid_file_is_accepted_and_survives_a_round_trip() {
    let text = toml::to_string(&file()).unwrap();
    let config = NodeConfig::check(toml::from_str(&text).unwrap(), Path::new("/x"), secrets()).unwrap();
    assert_eq!((config.datacenter.id.get(), config.others.len()), (1, 1));
    assert_eq!(config.data, Path::new("/x/data"));
}

#[test]
fn each_mistake_is_reported_with_its_fix() {
    assert!(refusal(|f| f.version = 9).contains("version"));
    assert!(refusal(|f| f.cluster.replication = "200".into()).contains("needs 2 other datacenters"));
    assert!(refusal(|f| f.timing.read_grace_ms = 999).contains("timing.read_grace_ms"));
    assert!(refusal(|f| f.timing.reclaim_retry_ms = u64::MAX).contains("timing.reclaim_retry_ms"));
    assert!(refusal(|f| f.timing.lag_warn_ms = 60_001).contains("timing.lag_warn_ms"));
    assert!(refusal(|f| f.cluster.replication = "x".into()).contains("cluster.replication"));
    assert!(refusal(|f| f.timing.raft_heartbeat_ms = 2000).contains("timing.raft_heartbeat_ms"));
    assert!(refusal(|f| f.limits.volume_size_mib = 32_769).contains("limits.volume_size_mib"));
    assert!(refusal(|f| f.limits.chunk_budget_mib = 0).contains("limits.chunk_budget_mib: is 0"));
    assert!(refusal(|f| f.lifecycle.day_seconds = 0).contains("lifecycle.day_seconds"));
    assert!(refusal(|f| f.s3.bucket_logs_seconds = 0).contains("s3.bucket_logs_seconds"));
    assert!(refusal(|f| f.s3.keep_alive_ms = 0).contains("s3.keep_alive_ms"));
    assert!(refusal(|f| f.cluster.groups = Some(5)).contains("cluster.groups: 5 is outside 1..=4"));
    assert!(refusal(|f| f.metadata.split_rows = 0).contains("metadata.split_rows"));
    assert!(refusal(|f| f.metadata.raft_log_entries = 1).contains("metadata.raft_log_entries"));
    assert!(refusal(|f| f.cluster.partitions = 0).contains("cluster.partitions"));
    assert!(refusal(|f| f.datacenters[1].id = 1).contains("dc-b"));
    assert!(refusal(|f| f.datacenters[1].id = 0).contains("1..=254"));
    assert!(refusal(|f| f.datacenters[1].nodes[0].s3 = f.datacenters[0].nodes[0].s3.clone()).contains("also used"));
    assert!(refusal(|f| f.node.name = "nobody".into()).contains("node.name"));
}

#[test]
fn only_the_setting_for_tests_gives_a_node_the_artificial_feature_level() {
    let level = |max, pretended| {
        let mut file = file();
        (file.node.feature_level_max, file.node.test_only_feature_level) = (max, pretended);
        NodeConfig::check(file, Path::new("/x"), secrets()).map(|config| config.feature_level).ok()
    };
    let (newest, artificial) = (FeatureLevel::NEWEST, FeatureLevel::ARTIFICIAL);
    assert_eq!([level(None, None), level(Some(newest.0), None)], [Some(newest); 2]);
    assert_eq!(level(None, Some(artificial.0)), Some(artificial));
    assert_eq!(level(Some(newest.0), Some(artificial.0)), Some(newest));
    assert_eq!(level(None, Some(artificial.0 + 1)), None);
    for max in [0, newest.0 + 1, artificial.0] {
        assert!(refusal(|f| f.node.feature_level_max = Some(max)).contains("node.feature_level_max"));
    }
}

#[test]
fn unknown_keys_are_refused() {
    let text = toml::to_string(&file()).unwrap().replace("[cluster]", "[cluster]\nshards = 3");
    let error = parse::<NodeFile>(Path::new("node.toml"), &text).unwrap_err().to_string();
    let line = text.lines().position(|line| line == "shards = 3").unwrap() + 1;
    assert!(error.contains("`shards`") && error.contains(&format!("line {line}:")), "{error}");
}

#[test]
fn secrets_that_others_can_read_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secrets.toml");
    std::fs::write(&path, toml::to_string(&secrets()).unwrap()).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    assert!(check_private("node.secrets", &path).unwrap_err().to_string().contains("chmod 600"));
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    check_private("node.secrets", &path).unwrap();
}
