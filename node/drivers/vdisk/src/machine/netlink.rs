//! Configures the kernel's NBD client through generic netlink. The program `nbd-client` can't resize a device.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};

use netlink_packet_core::{
    DefaultMessage, DefaultNla, Emitable, NLA_F_NESTED, NLM_F_ACK, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage,
    NetlinkPayload, NlasIterator,
};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

const RESPONSE_SIZE_MAX: usize = 8192;
/// The command, the version and two reserved bytes come before the attributes.
const GENERIC_HEAD_SIZE: usize = 4;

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
        Ok(Self { family: family_named("nbd")? })
    }

    /// Connects the device with this index, or a free one, and returns its index. The kernel makes no handshake.
    pub(super) fn connect(self, index: Option<u32>, socket: OwnedFd, size: u64, flags: u16) -> io::Result<u32> {
        let response = call(self.family, CONNECT, &connection(index, socket.as_raw_fd(), size, flags)?)?;
        value(&response, INDEX).map(u32::from_ne_bytes)
    }

    pub(super) fn resize(self, index: u32, size: u64) -> io::Result<()> {
        call(self.family, RECONFIGURE, &[device(index), number(SIZE, size)]).map(drop)
    }

    pub(super) fn disconnect_on_close(self, index: u32) -> io::Result<()> {
        call(self.family, RECONFIGURE, &[device(index), number(CLIENT_FLAGS, DISCONNECT_ON_CLOSE)]).map(drop)
    }

    pub(super) fn disconnect(self, index: u32) -> io::Result<()> {
        call(self.family, DISCONNECT, &[device(index)]).map(drop)
    }

    /// A socket, and the bytes that disconnect the device when any process writes them to it.
    pub(super) fn disconnection(self, index: u32) -> io::Result<(OwnedFd, Vec<u8>)> {
        prepare(self.family, DISCONNECT, &[device(index)])
    }
}

fn family_named(name: &str) -> io::Result<u16> {
    let response = call(CONTROLLER, GET_FAMILY, &[DefaultNla::new(FAMILY_NAME, format!("{name}\0").into())])?;
    value(&response, FAMILY_ID).map(u16::from_ne_bytes)
}

fn connection(index: Option<u32>, socket: i32, size: u64, flags: u16) -> io::Result<Vec<DefaultNla>> {
    let nested = |kind: u16, inner: DefaultNla| emitted(&[inner]).map(|it| DefaultNla::new(kind | NLA_F_NESTED, it));
    let item = nested(SOCKET_ITEM, DefaultNla::new(SOCKET_DESCRIPTOR, socket.to_ne_bytes().into()))?;
    // With one socket and no timeout, requests wait for the end of an outage.
    let numbers =
        [number(SIZE, size), number(SECTOR_SIZE, 512), number(TIMEOUT, 0), number(SERVER_FLAGS, flags.into())];
    Ok(numbers.into_iter().chain([nested(SOCKETS, item)?]).chain(index.map(device)).collect())
}

fn prepare(family: u16, command: u8, attributes: &[DefaultNla]) -> io::Result<(OwnedFd, Vec<u8>)> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::GENERIC))?;
    let payload = DefaultMessage::new(family, [vec![command, 1, 0, 0], emitted(&attributes)?].concat());
    let header = NetlinkHeader::new(NLM_F_REQUEST | NLM_F_ACK, 0, 0);
    Ok((socket, emitted(&NetlinkMessage::new(header, NetlinkPayload::InnerMessage(payload)))?))
}

fn call(family: u16, command: u8, attributes: &[DefaultNla]) -> io::Result<Vec<u8>> {
    let (socket, message) = prepare(family, command, attributes)?;
    send(&socket, &message, SendFlags::empty())?;
    receive(&socket)
}

/// Returns the attributes of the next message. An acknowledgement has none.
fn receive(socket: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut buffer = [0; RESPONSE_SIZE_MAX];
    let (length, _) = recv(socket, &mut buffer, RecvFlags::empty())?;
    match NetlinkMessage::<DefaultMessage>::deserialize(&buffer[..length]).map_err(io::Error::other)?.payload {
        NetlinkPayload::InnerMessage(it) => Ok(it.payload().get(GENERIC_HEAD_SIZE..).unwrap_or_default().to_vec()),
        NetlinkPayload::Error(error) if error.code != 0 => Err(error.to_io()),
        _ => Ok(Vec::new()),
    }
}

fn emitted(value: &impl Emitable) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    value.emit(&mut bytes).map_err(io::Error::other).map(|()| bytes)
}

fn device(index: u32) -> DefaultNla {
    DefaultNla::new(INDEX, index.to_ne_bytes().into())
}

fn number(kind: u16, number: u64) -> DefaultNla {
    DefaultNla::new(kind, number.to_ne_bytes().into())
}

fn value<const LENGTH: usize>(attributes: &[u8], kind: u16) -> io::Result<[u8; LENGTH]> {
    let found = NlasIterator::new(attributes).map_err(io::Error::other)?.find(|it| it.kind_bare() == kind);
    Ok(found.and_then(|it| it.value().try_into().ok()).ok_or(ErrorKind::InvalidData)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_responds_refuses_and_acknowledges() {
        assert_eq!(family_named("nlctrl").unwrap(), CONTROLLER);
        assert_eq!(family_named("nothing").unwrap_err().kind(), ErrorKind::NotFound);
        let name = DefaultNla::new(FAMILY_NAME, b"nlctrl\0".into());
        let (socket, message) = prepare(CONTROLLER, GET_FAMILY, &[name]).unwrap();
        send(&socket, &message, SendFlags::empty()).unwrap();
        assert!(!receive(&socket).unwrap().is_empty());
        assert!(receive(&socket).unwrap().is_empty());
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn a_connection_has_the_layout_of_the_kernel() {
        let (_, message) = prepare(33, CONNECT, &connection(Some(2), 9, 4096, 5).unwrap()).unwrap();
        let golden = "5c000000 2100 0500 00000000 00000000 01010000 \
            0c000200 0010000000000000 0c000300 0002000000000000 0c000400 0000000000000000 0c000500 0500000000000000 \
            10000780 0c000180 08000100 09000000 08000100 02000000";
        assert_eq!(message.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden.replace(' ', ""));
    }
}
