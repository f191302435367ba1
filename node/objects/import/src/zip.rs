//! Reads the files of a ZIP archive that is held in memory. A file can be uncompressed or compressed with deflate.
//! These are the two methods that Go's `archive/zip` writes.
//!
//! The file sizes are read from the central directory at the end of the archive, because the header of a file may omit
//! them. Encrypted and split archives, and those above 4 GiB, are refused.
//!
//! Source: <https://pkware.cachefly.net/webdocs/casestudies/APPNOTE.TXT>

use std::collections::BTreeMap;

const END: &[u8] = b"PK\x05\x06";
const ENTRY: &[u8] = b"PK\x01\x02";
const FILE: &[u8] = b"PK\x03\x04";
const END_LENGTH: usize = 22;
const ENTRY_LENGTH: usize = 46;
const FILE_LENGTH: usize = 30;
const STORED: u16 = 0;
const DEFLATED: u16 = 8;
const ENCRYPTED: u16 = 1;
/// The largest file that is unpacked. MinIO's exports are only a few MiB in size.
const FILE_SIZE_MAX: usize = 256 << 20;

/// Why an archive can't be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a readable ZIP archive: {0}")]
pub struct ZipError(&'static str);

/// The files of an archive by name, without directories.
///
/// # Errors
/// `ZipError` for an archive that is truncated, encrypted or compressed with a method other than deflate.
pub fn files(archive: &[u8]) -> Result<BTreeMap<String, Vec<u8>>, ZipError> {
    let end = archive.windows(END.len()).rposition(|window| window == END).ok_or(ZipError("it has no directory"))?;
    let end = slice(archive, end, END_LENGTH)?;
    let (count, mut place) = (number16(end, 10), number32(end, 16));
    let mut files = BTreeMap::new();
    for _ in 0..count {
        let entry = slice(archive, place, ENTRY_LENGTH)?;
        if !entry.starts_with(ENTRY) {
            return Err(ZipError("its directory is damaged"));
        }
        let (flags, method) = (number16(entry, 8), number16(entry, 10));
        let (packed_size, size, file) = (number32(entry, 20), number32(entry, 24), number32(entry, 42));
        let (name, extra, comment) = (number16(entry, 28), number16(entry, 30), number16(entry, 32));
        let name_bytes = slice(archive, place + ENTRY_LENGTH, usize::from(name))?;
        let name_text = String::from_utf8(name_bytes.to_vec()).map_err(|_| ZipError("a name is not UTF-8"))?;
        place += ENTRY_LENGTH + usize::from(name) + usize::from(extra) + usize::from(comment);
        if name_text.ends_with('/') {
            continue;
        }
        if flags & ENCRYPTED != 0 || size > FILE_SIZE_MAX {
            return Err(ZipError("a file is encrypted or too large"));
        }
        let header = slice(archive, file, FILE_LENGTH)?;
        if !header.starts_with(FILE) {
            return Err(ZipError("a file is damaged"));
        }
        let start = file + FILE_LENGTH + usize::from(number16(header, 26)) + usize::from(number16(header, 28));
        let packed = slice(archive, start, packed_size)?;
        let content = match method {
            STORED => packed.to_vec(),
            DEFLATED => miniz_oxide::inflate::decompress_to_vec_with_limit(packed, size)
                .map_err(|_| ZipError("a file can't be unpacked"))?,
            _ => return Err(ZipError("a file uses an unsupported compression method")),
        };
        if content.len() != size {
            return Err(ZipError("a file's size differs from its directory entry"));
        }
        files.insert(name_text, content);
    }
    Ok(files)
}

fn slice(archive: &[u8], start: usize, length: usize) -> Result<&[u8], ZipError> {
    let end = start.checked_add(length).ok_or(ZipError("it is truncated"))?;
    archive.get(start..end).ok_or(ZipError("it is truncated"))
}

/// Reads a field of a header. The caller has checked the header's length.
fn number16(header: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([header[at], header[at + 1]])
}

fn number32(header: &[u8], at: usize) -> usize {
    u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]) as usize
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An archive with these files, all deflated.
    pub(crate) fn archive(files: &[(&str, &str)]) -> Vec<u8> {
        let (mut archive, mut directory) = (Vec::new(), Vec::new());
        for (name, content) in files {
            let packed = miniz_oxide::deflate::compress_to_vec(content.as_bytes(), 6);
            let place = archive.len() as u32;
            archive.extend_from_slice(FILE);
            archive.extend_from_slice(&[0; FILE_LENGTH - 4]);
            let header = place as usize;
            archive[header + 26..header + 28].copy_from_slice(&(name.len() as u16).to_le_bytes());
            archive.extend_from_slice(name.as_bytes());
            archive.extend_from_slice(&packed);
            let mut entry = vec![0; ENTRY_LENGTH];
            entry[..4].copy_from_slice(ENTRY);
            entry[10..12].copy_from_slice(&DEFLATED.to_le_bytes());
            entry[20..24].copy_from_slice(&(packed.len() as u32).to_le_bytes());
            entry[24..28].copy_from_slice(&(content.len() as u32).to_le_bytes());
            entry[28..30].copy_from_slice(&(name.len() as u16).to_le_bytes());
            entry[42..46].copy_from_slice(&place.to_le_bytes());
            directory.extend_from_slice(&entry);
            directory.extend_from_slice(name.as_bytes());
        }
        let start = archive.len() as u32;
        archive.extend_from_slice(&directory);
        let mut end = vec![0; END_LENGTH];
        end[..4].copy_from_slice(END);
        end[10..12].copy_from_slice(&(files.len() as u16).to_le_bytes());
        end[16..20].copy_from_slice(&start.to_le_bytes());
        archive.extend_from_slice(&end);
        archive
    }

    #[test]
    fn files_are_unpacked_by_name() {
        let archive = archive(&[("a/users.json", "{}"), ("b", &"x".repeat(9999)), ("empty/", "")]);
        let files = files(&archive).unwrap();
        assert_eq!((files.len(), files["a/users.json"].as_slice(), files["b"].len()), (2, b"{}".as_slice(), 9999));
    }

    #[test]
    fn damaged_archives_are_refused() {
        let whole = archive(&[("a", "content content content")]);
        for length in 0..whole.len() {
            assert!(files(&whole[..length]).is_err(), "{length}");
        }
        for place in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[place] ^= 0x81;
            let _ = files(&damaged); // it may be readable, but must not panic
        }
    }
}
