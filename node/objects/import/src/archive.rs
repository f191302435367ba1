//! Reads the files of a ZIP archive that is held in memory. A file can be uncompressed or compressed with deflate.
//! These are the two methods that Go's `archive/zip` writes.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};

use zip::ZipArchive;

/// The largest file that is unpacked. MinIO's exports are only a few MiB in size.
const FILE_SIZE_MAX: u64 = 256 << 20;
const FILES_MAX: usize = u16::MAX as usize;

/// Why an archive can't be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a readable ZIP archive: {0}")]
pub struct ZipError(String);

fn unreadable(reason: impl ToString) -> ZipError {
    ZipError(reason.to_string())
}

/// The files of an archive by name, without directories.
///
/// # Errors
/// `ZipError` for an archive that is damaged, too large, encrypted or compressed with a method other than deflate.
pub fn files(archive: &[u8]) -> Result<BTreeMap<String, Vec<u8>>, ZipError> {
    let mut archive = ZipArchive::new(Cursor::new(archive)).map_err(unreadable)?;
    if archive.len() > FILES_MAX {
        return Err(unreadable("it has too many files"));
    }
    let mut files = BTreeMap::new();
    for position in 0..archive.len() {
        let file = archive.by_index(position).map_err(unreadable)?;
        let (name, size) = (file.name().to_owned(), file.size());
        if file.is_dir() {
            continue;
        }
        if size > FILE_SIZE_MAX {
            return Err(unreadable("a file is too large"));
        }
        // The stated size may be false, so it also limits what is unpacked.
        let mut content = Vec::new();
        if file.take(size + 1).read_to_end(&mut content).map_err(unreadable)? as u64 != size {
            return Err(unreadable("a file's size differs from its directory entry"));
        }
        files.insert(name, content);
    }
    Ok(files)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::Write;

    use zip::write::SimpleFileOptions;
    use zip::{CompressionMethod, ZipWriter};

    use super::*;

    /// An archive with these files, all deflated.
    pub(crate) fn archive(files: &[(&str, &str)]) -> Vec<u8> {
        let mut archive = ZipWriter::new(Cursor::new(Vec::new()));
        for (name, content) in files {
            let options = SimpleFileOptions::default().compression_method(CompressionMethod::Deflated);
            archive.start_file(name, options).unwrap();
            archive.write_all(content.as_bytes()).unwrap();
        }
        archive.finish().unwrap().into_inner()
    }

    #[test]
    fn a_file_that_is_too_large_or_larger_than_stated_is_refused() {
        let mut whole = archive(&[("a", &"x".repeat(9999))]);
        let entry = whole.windows(4).rposition(|window| window == b"PK\x01\x02").unwrap();
        for size in [10, FILE_SIZE_MAX as u32 + 1] {
            whole[entry + 24..entry + 28].copy_from_slice(&size.to_le_bytes());
            assert!(files(&whole).is_err(), "{size}");
        }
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
        for position in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[position] ^= 0x81;
            let _ = files(&damaged); // it may be readable, but must not panic
        }
    }
}
