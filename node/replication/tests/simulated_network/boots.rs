//! Tests calls between datacenters over a simulated network. The network runs in virtual time, and cuts, delays and
//! repairs links. The test uses the production service, the production channel with its TLS, deadlines and keep-alives,
//! and the real boot requests.
//!
//! Only the network causes failures. Checked invariants: a call to a silent peer ends at its deadline; the queries that
//! a booting node sends to its peers end at their time limit; after a link is repaired, the same channel works again; a
//! peer that does not respond causes no change of state.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use meridian_control::RememberedBoot;
use meridian_env::{ClockConfig, ClockError, HybridClock, ManualClock};
use meridian_replication::{BootKnowledge, PeerReports, ReplicationService, query_peers};
use meridian_topology::DiskState;
use meridian_types::Incarnation;
use meridian_wire::replication::BootRequest;
use meridian_wire::tls::Identity;
use meridian_wire::{Peer, call, replication_client, replication_server, secured, server};
use tokio::time::Instant;

use crate::network::{
    GRPC_PORT, NAMES, NOW_MS, Outcome, Port, config, datacenter, dialer, identities, incoming, local, members,
    node_name, timings,
};

/// The longest time that a booting node waits for its peers, plus a margin for delays of the test machine.
const BOOT_BOUND: Duration = Duration::from_millis(3_300);

fn clock(directory: &Path, name: &str, ahead_ms: u64) -> Arc<HybridClock> {
    let wall = Arc::new(ManualClock::new(NOW_MS + ahead_ms));
    HybridClock::open(&directory.join(name), wall, ClockConfig { skew_ms_max: 500 }).unwrap()
}

/// Builds a network on which dc-b and dc-c serve requests. Each remembers an earlier boot of dc-a: dc-b with boot
/// counter 4, and dc-c with boot counter 5.
fn network(identities: &[Identity], directory: &Path) -> turmoil::Sim<'static> {
    let mut sim = turmoil::Builder::new()
        .simulation_duration(Duration::from_secs(180))
        .min_message_latency(Duration::from_millis(5))
        .max_message_latency(Duration::from_millis(60))
        .tcp_capacity(65_536)
        .rng_seed(7)
        .build();
    for index in 1..3 {
        let (identity, clock) = (identities[index].clone(), clock(directory, NAMES[index], 0));
        sim.host(NAMES[index], move || {
            let boot = RememberedBoot { boot_counter: 3 + index as u64, incarnation: Incarnation(0) };
            let memory = Arc::new(move |peer: Peer| BootKnowledge {
                remembered: (peer.datacenter == datacenter(0)).then_some(boot),
                incarnation: Incarnation(0),
                disk: DiskState::Intact,
                map: None,
                is_map_committed: false,
                bootstrapped_again: None,
                applied_through: meridian_types::Timestamp::ZERO,
            });
            let service = ReplicationService::new(local(index), members(), Arc::clone(&clock), memory);
            let identity = identity.clone();
            async move {
                let listener = Port::bind(GRPC_PORT).await?;
                let served = server(members(), &timings()).add_service(replication_server(service));
                served.serve_with_incoming(secured(incoming(listener), &identity)).await?;
                Ok(())
            }
        });
    }
    sim
}

async fn reports_of(identity: &Identity, clock: &HybridClock) -> (PeerReports, Duration) {
    let began = Instant::now();
    let reports = query_peers(&config(0), identity, clock, DiskState::Intact).await.unwrap();
    (reports, began.elapsed())
}

#[test]
fn boot_requests_reach_available_peers_within_their_time_limit() {
    let (identities, directory) = (identities(), tempfile::tempdir().unwrap());
    let mut sim = network(&identities, directory.path());
    let (right, ahead) = (clock(directory.path(), "right", 0), clock(directory.path(), "ahead", 57_000));
    let identity = identities[0].clone();
    sim.client("dc-a", async move {
        let (reports, took) = reports_of(&identity, &right).await;
        assert!(took < Duration::from_secs(2) && reports.clocks == 2, "{reports:?} after {took:?}");
        assert_eq!(reports.went_back(6, DiskState::Intact), None);
        assert_eq!(
            reports.went_back(5, DiskState::Intact).map(|boot| boot.boot_counter),
            Some(5),
            "the latest boot, which dc-c remembers, was not reported"
        );

        turmoil::partition("dc-a", "dc-b");
        let (reports, took) = reports_of(&identity, &right).await;
        assert!(took <= BOOT_BOUND && reports.clocks == 1, "cut: {reports:?} after {took:?}");
        turmoil::repair("dc-a", "dc-b");

        // The links now hold back all messages, so the peers seem connected but never respond.
        turmoil::hold("dc-a", "dc-b");
        turmoil::hold("dc-a", "dc-c");
        let (reports, took) = reports_of(&identity, &right).await;
        assert!(took <= BOOT_BOUND && reports == PeerReports::default(), "held: {reports:?} after {took:?}");
        turmoil::release("dc-a", "dc-b");
        turmoil::release("dc-a", "dc-c");

        let (reports, _) = reports_of(&identity, &ahead).await;
        assert_eq!(reports.clocks, 2, "after the repair");
        assert!(matches!(ahead.next(), Err(ClockError::PeersDisagree { disagreeing: 2, by_ms: -57_000, .. })));
        assert!(!matches!(right.next(), Err(ClockError::PeersDisagree { .. })));
        Outcome::Ok(())
    });
    sim.run().unwrap();
}

#[test]
fn calls_time_out_during_a_network_partition_and_succeed_afterwards() {
    const DEADLINE: Duration = Duration::from_millis(1_500);
    let (identities, directory) = (identities(), tempfile::tempdir().unwrap());
    let mut sim = network(&identities, directory.path());
    let identity = identities[0].clone();
    sim.client("dc-a", async move {
        let address = format!("dc-b:{GRPC_PORT}");
        let channel = dialer().channel(&address, &identity, &node_name(1), &timings()).unwrap();
        let timed_call = async || {
            let (mut client, began) = (replication_client(channel.clone()), Instant::now());
            let request = BootRequest { caller: local(0).caller(), unused_disk: false };
            let response = call(DEADLINE, request, |request| async move { client.boot(request).await }).await;
            (response, began.elapsed())
        };
        assert!(timed_call().await.0.is_ok());
        for _ in 0..3 {
            turmoil::hold("dc-a", "dc-b");
            for _ in 0..4 {
                let (response, took) = timed_call().await;
                assert!(
                    response.is_err() && took <= DEADLINE + Duration::from_millis(50),
                    "{response:?} after {took:?}"
                );
            }
            turmoil::release("dc-a", "dc-b");
            turmoil::partition("dc-a", "dc-b");
            let (response, took) = timed_call().await;
            assert!(response.is_err() && took <= DEADLINE + Duration::from_millis(50), "{response:?} after {took:?}");
            turmoil::repair("dc-a", "dc-b");
            // Keep-alives detect the dead connection, and the channel reconnects.
            let (timings, repaired) = (timings(), Instant::now());
            while timed_call().await.0.is_err() {}
            let took = repaired.elapsed();
            let bound = timings.keep_alive_interval + timings.keep_alive_timeout + timings.connect_timeout + DEADLINE;
            assert!(took <= bound, "the channel recovered only after {took:?}");
        }
        Outcome::Ok(())
    });
    sim.run().unwrap();
}
