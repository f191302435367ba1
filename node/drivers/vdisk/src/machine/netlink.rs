//! Configures the kernel's NBD client through generic netlink. The program `nbd-client` can't resize a device.
//!
//! A message has a head of 20 bytes and attributes. An attribute has a length, a kind and a value that is padded to
//! four bytes. Numbers are in the byte order of the machine.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};

use bytes::{Buf, BufMut};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

const RESPONSE_SIZE_MAX: usize = 8192;
const HEAD_SIZE: usize = 20;
const REQUEST_WITH_ACK: u16 = 0b101;
const ACK: u16 = 2;
const NESTED: u16 = 1 << 15;

const CONTROLLER: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;
const INDEX: u16 = 1;
const SIZE: u16 = 2;
const SECTOR_SIZE: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const CLIENT_FLAGS: u16 = 6;
const SOCKETS: u16 = 7;
const SOCKET_ITEM: u16 = 1;
const SOCKET_DESCRIPTOR: u16 = 1;
const DISCONNECT_ON_CLOSE: u64 = 1 << 1;

/// Its calls block, and the kernel may wait for requests to the disk meanwhile.
#[derive(Debug, Clone, Copy)]
pub(super) struct KernelClient {
    family: u16,
}

impl KernelClient {
    /// Fails if the kernel has no NBD client, or outside the machine's own network namespace.
    pub(super) fn find() -> io::Result<Self> {
        let response = call(CONTROLLER, GET_FAMILY, &[attribute(FAMILY_NAME, b"nbd\0")])?;
        Ok(Self { family: u16::from_ne_bytes(value(&response, FAMILY_ID).ok_or(ErrorKind::InvalidData)?) })
    }

    /// Connects the device with this index, or a free one, and returns its index. The kernel makes no handshake.
    pub(super) fn connect(self, index: Option<u32>, socket: OwnedFd, size: u64, flags: u16) -> io::Result<u32> {
        let item = attribute(SOCKET_ITEM | NESTED, &attribute(SOCKET_DESCRIPTOR, &socket.as_raw_fd().to_ne_bytes()));
        // With one socket and no timeout, requests wait for the end of an outage.
        let numbers = [(SIZE, size), (SECTOR_SIZE, 512), (TIMEOUT, 0), (SERVER_FLAGS, flags.into())];
        let mut attributes = numbers.map(number).to_vec();
        attributes.push(attribute(SOCKETS | NESTED, &item));
        attributes.extend(index.map(device));
        let response = call(self.family, CONNECT, &attributes)?;
        Ok(u32::from_ne_bytes(value(&response, INDEX).ok_or(ErrorKind::InvalidData)?))
    }

    pub(super) fn resize(self, index: u32, size: u64) -> io::Result<()> {
        call(self.family, RECONFIGURE, &[device(index), number((SIZE, size))]).map(drop)
    }

    pub(super) fn disconnect_on_close(self, index: u32) -> io::Result<()> {
        call(self.family, RECONFIGURE, &[device(index), number((CLIENT_FLAGS, DISCONNECT_ON_CLOSE))]).map(drop)
    }

    pub(super) fn disconnect(self, index: u32) -> io::Result<()> {
        call(self.family, DISCONNECT, &[device(index)]).map(drop)
    }

    /// A socket, and the bytes that disconnect the device when any process writes them to it.
    pub(super) fn disconnection(self, index: u32) -> io::Result<(OwnedFd, Vec<u8>)> {
        prepare(self.family, DISCONNECT, &[device(index)])
    }
}

fn prepare(family: u16, command: u8, attributes: &[Vec<u8>]) -> io::Result<(OwnedFd, Vec<u8>)> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::GENERIC))?;
    let (attributes, mut message) = (attributes.concat(), Vec::new());
    message.put_u32_ne((HEAD_SIZE + attributes.len()) as u32);
    message.put_u16_ne(family);
    message.put_u16_ne(REQUEST_WITH_ACK);
    message.put_u64_ne(0); // sequence number and sender
    message.extend([command, 1, 0, 0]); // version 1
    message.extend(attributes);
    Ok((socket, message))
}

/// Returns the attributes of the response.
fn call(family: u16, command: u8, attributes: &[Vec<u8>]) -> io::Result<Vec<u8>> {
    let (socket, message) = prepare(family, command, attributes)?;
    send(&socket, &message, SendFlags::empty())?;
    let mut buffer = [0; RESPONSE_SIZE_MAX];
    let (length, _) = recv(&socket, &mut buffer, RecvFlags::empty())?;
    match ((&buffer[4..]).get_u16_ne(), (&buffer[16..]).get_i32_ne()) {
        (ACK, 0) => Ok(Vec::new()),
        (ACK, error) => Err(io::Error::from_raw_os_error(-error)),
        _ => Ok(buffer.get(HEAD_SIZE..length).ok_or(ErrorKind::InvalidData)?.to_vec()),
    }
}

fn device(index: u32) -> Vec<u8> {
    attribute(INDEX, &index.to_ne_bytes())
}

fn number((kind, number): (u16, u64)) -> Vec<u8> {
    attribute(kind, &number.to_ne_bytes())
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn value<const LENGTH: usize>(mut attributes: &[u8], kind: u16) -> Option<[u8; LENGTH]> {
    loop {
        let length = usize::from(attributes.try_get_u16_ne().ok()?).checked_sub(4)?;
        if attributes.try_get_u16_ne().ok()? == kind {
            return attributes.get(..length)?.try_into().ok();
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}
