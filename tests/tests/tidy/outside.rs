//! The rule that a node calls what is outside its cluster through a `Dependency`, which has a probe and a health check
//! (docs/design/health.md#dependencies).

use crate::layout::shipped_crates;
use crate::{demand_none, shown};

/// The ways to reach another server. `Endpoint` is that of gRPC.
const CLIENTS: [&str; 7] = [
    " HttpClient ",
    " TcpStream :: connect ",
    " ldap3 ",
    " async_nats ",
    " hyper_util :: client ",
    " Endpoint :: from_",
    " opentelemetry_otlp ",
];
/// These use a client, and are no dependency or not its wrapper.
const EXCEPTIONS: [&str; 10] = [
    "node/base/env/",                      // the sockets themselves
    "node/clients/s3/",                    // `HttpClient` itself
    "node/clients/admin/",                 // not in a node
    "node/cli/",                           // not in a node
    "node/drivers/",                       // not in a node
    "proto/wire/",                         // other nodes
    "node/clients/remote/src/settings.rs", // builds the client of transport.rs
    "node/server/src/config/services.rs",  // builds the client of transit.rs
    "node/objects/events/src/nats.rs",     // called by webhook.rs
    "node/base/traces/",                   // spans are samples, and nothing waits for their receiver
];

#[test]
fn every_client_of_a_server_outside_records_its_calls_and_has_a_probe() {
    let mut problems = Vec::new();
    let mut wrapped = 0;
    for file in shipped_crates().flat_map(|(_, files)| files) {
        let place = shown(&file.path);
        let code = file.tokens.join(" ");
        let is_client = CLIENTS.iter().any(|client| code.contains(client));
        if is_client && !EXCEPTIONS.iter().any(|exception| place.starts_with(exception)) {
            wrapped += 1;
            if !code.contains("dependency . call (") {
                problems.push(format!("{place} calls another server without `Dependency::call`"));
            }
        }
    }
    for (folder, files) in shipped_crates() {
        let count = |words: &str| files.iter().map(|file| file.tokens.join(" ").matches(words).count()).sum::<usize>();
        if count("Dependency :: new (") > count(". probed_by (") {
            problems.push(format!("{folder} makes a `Dependency` that has no `probed_by`"));
        }
    }
    demand_none("dependencies without their health check", &problems);
    assert!(wrapped >= 7, "only {wrapped} clients were found");
}
