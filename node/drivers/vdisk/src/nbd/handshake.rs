//! The "fixed newstyle" handshake of NBD, without TLS and without extended headers.

use std::io;

use bytes::{Buf, BufMut};
use meridian_admin_api::BLOCK_SIZE;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{ALLOCATION_ID, Agreed, Export, PAYLOAD_SIZE_MAX, invalid};

const OPTION_SIZE_MAX: u32 = 64 << 10;
/// Ends with the flags FIXED_NEWSTYLE and NO_ZEROES.
const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\0\x03";
const CLIENT_FLAGS: u32 = 0b11;
const NO_ZEROES: u32 = 0b10;
const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const ALLOCATION: &[u8] = b"base:allocation";

const EXPORT_NAME: u32 = 1;
const ABORT: u32 = 2;
const LIST: u32 = 3;
const INFO: u32 = 6;
const GO: u32 = 7;
const STRUCTURED_REPLY: u32 = 8;
const LIST_CONTEXTS: u32 = 9;
const SET_CONTEXTS: u32 = 10;

const REPLY_ACK: u32 = 1;
const REPLY_SERVER: u32 = 2;
const REPLY_INFO: u32 = 3;
const REPLY_CONTEXT: u32 = 4;
const UNSUPPORTED: u32 = 1 << 31 | 1;
const INVALID: u32 = 1 << 31 | 3;
const UNKNOWN_EXPORT: u32 = 1 << 31 | 6;

const INFO_EXPORT: [u8; 2] = [0, 0];
const INFO_BLOCK_SIZES: [u8; 2] = [0, 3];

/// Returns `None` if the client ends the handshake without choosing the export.
pub(super) async fn negotiate(
    export: &Export,
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<Option<Agreed>> {
    socket.write_all(GREETING).await?;
    let (flags, mut agreed) = (socket.read_u32().await?, Agreed::default());
    if flags & !CLIENT_FLAGS != 0 {
        return Err(invalid("the client does not speak NBD"));
    }
    loop {
        let (magic, option, length) = (socket.read_u64().await?, socket.read_u32().await?, socket.read_u32().await?);
        if magic != OPTION_MAGIC || length > OPTION_SIZE_MAX {
            return Err(invalid("an option is malformed or too large"));
        }
        let mut data = vec![0; length as usize];
        socket.read_exact(&mut data).await?;
        if option == EXPORT_NAME {
            check_name(export, &data).map_err(|_| invalid("the client asks for another disk"))?;
            let padding = vec![0; if flags & NO_ZEROES == 0 { 124 } else { 0 }];
            socket.write_all(&[size_and_flags(export), padding].concat()).await?;
            return Ok(Some(agreed));
        }
        let outcome = respond(export, option, &data, &mut agreed);
        let (replies, last) = outcome.map_or_else(|error| (Vec::new(), error), |replies| (replies, REPLY_ACK));
        let mut output = Vec::new();
        for (kind, payload) in replies.into_iter().chain([(last, Vec::new())]) {
            output.put_u64(REPLY_MAGIC);
            output.extend([option, kind, payload.len() as u32].map(u32::to_be_bytes).concat());
            output.extend(payload);
        }
        socket.write_all(&output).await?;
        match (option, last) {
            (ABORT, _) => return Ok(None),
            (GO, REPLY_ACK) => return Ok(Some(agreed)),
            _ => {}
        }
    }
}

/// Returns the replies that precede the acknowledgement, or the kind of the error reply.
fn respond(export: &Export, option: u32, mut data: &[u8], agreed: &mut Agreed) -> Result<Vec<(u32, Vec<u8>)>, u32> {
    match option {
        ABORT => Ok(Vec::new()),
        LIST | STRUCTURED_REPLY if !data.is_empty() => Err(INVALID),
        LIST => Ok(vec![(REPLY_SERVER, [&(export.name.len() as u32).to_be_bytes(), export.name.as_bytes()].concat())]),
        STRUCTURED_REPLY => {
            agreed.is_structured = true;
            Ok(Vec::new())
        }
        INFO | GO => {
            check_name(export, take_text(&mut data)?)?;
            if usize::from(data.try_get_u16().or(Err(INVALID))?) * 2 != data.len() {
                return Err(INVALID);
            }
            let sizes = [1, BLOCK_SIZE as u32, PAYLOAD_SIZE_MAX].map(u32::to_be_bytes).concat();
            let facts = [(INFO_EXPORT, size_and_flags(export)), (INFO_BLOCK_SIZES, sizes)];
            Ok(facts.map(|(kind, fact)| (REPLY_INFO, [&kind[..], &fact].concat())).into())
        }
        LIST_CONTEXTS | SET_CONTEXTS => {
            let is_list = option == LIST_CONTEXTS;
            agreed.has_allocation &= is_list;
            check_name(export, take_text(&mut data)?)?;
            let count = data.try_get_u32().or(Err(INVALID))?;
            let mut is_wanted = is_list && count == 0;
            for _ in 0..count {
                let query = take_text(&mut data)?;
                is_wanted |= query == ALLOCATION || (is_list && query == b"base:");
            }
            if !data.is_empty() || !(is_list || agreed.is_structured) {
                return Err(INVALID);
            }
            agreed.has_allocation |= is_wanted && !is_list;
            let id = if is_list { 0 } else { ALLOCATION_ID };
            Ok(Vec::from_iter(is_wanted.then(|| (REPLY_CONTEXT, [&id.to_be_bytes(), ALLOCATION].concat()))))
        }
        _ => Err(UNSUPPORTED),
    }
}

fn check_name(export: &Export, name: &[u8]) -> Result<(), u32> {
    if name.is_empty() || name == export.name.as_bytes() { Ok(()) } else { Err(UNKNOWN_EXPORT) }
}

fn size_and_flags(export: &Export) -> Vec<u8> {
    [&export.disk.size().to_be_bytes()[..], &export.flags().to_be_bytes()].concat()
}

fn take_text<'d>(data: &mut &'d [u8]) -> Result<&'d [u8], u32> {
    let length = data.try_get_u32().or(Err(INVALID))?;
    data.split_off(..length as usize).ok_or(INVALID)
}
