//! The ports of a node with good and bad input, the REST API, WebDAV and mounts.

mod bad_input;
mod client_ports;
mod client_tls;
mod console;
mod fuzz;
mod mount;
mod peer_ports;
mod renames;
mod rest_api;
mod rest_blob;
mod rest_files;
mod slow_clients;
mod webdav;
