//! File handles (docs/formats/nfs.md). A handle says where its file was first seen, so most files need no record.
//!
//! ```text
//! version (1) | number (8) | number of the directory (8) | trail (12) | start of the name (0 to 27) | MAC (8)
//! ```
//!
//! The name is the only field of variable length, and gets what remains of the 64 bytes that NFS allows.

use meridian_files::FileAttributes;

const VERSION: u8 = 1;
const TRAIL_LENGTH: usize = 12;
const NAME_LENGTH_MAX: usize = 27;
pub const ROOT: u64 = 1;

/// One byte, never 0, for each of the first directories on the way from the root to a file. Zeros follow.
pub type Trail = [u8; TRAIL_LENGTH];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handle {
    /// Identifies the file in its export. Clients show it as the inode number.
    pub number: u64,
    pub parent: u64,
    pub trail: Trail,
    pub name: String,
}

impl Handle {
    pub fn root() -> Self {
        Self { number: ROOT, parent: ROOT, trail: Trail::default(), name: String::new() }
    }

    /// Whether `name` may be only the start of the name. It is cut between characters, which have up to four bytes.
    pub fn is_cut(&self) -> bool {
        self.name.len() + 4 > NAME_LENGTH_MAX
    }

    /// The byte of this directory in a trail.
    pub fn step(&self) -> u8 {
        (self.number as u8).max(1)
    }
}

/// The secret of an export. Without it, a client can't make up the handle of a file that it may not look up.
pub struct HandleKey(pub [u8; 32]);

impl HandleKey {
    /// The first part names the purpose.
    pub fn hash(&self, parts: &[&[u8]]) -> u64 {
        let (mut hasher, mut hash) = (blake3::Hasher::new_keyed(&self.0), [0; 8]);
        for part in parts {
            hasher.update(&(part.len() as u64).to_be_bytes()).update(part);
        }
        hasher.finalize_xof().fill(&mut hash);
        u64::from_be_bytes(hash)
    }

    pub fn encode(&self, handle: &Handle) -> Vec<u8> {
        let Handle { number, parent, trail, name } = handle;
        let mut bytes = [&[VERSION][..], &number.to_be_bytes(), &parent.to_be_bytes(), trail, name.as_bytes()].concat();
        bytes.extend(self.hash(&[b"handle", &bytes]).to_be_bytes());
        bytes
    }

    /// `None` unless this export has issued the handle.
    pub fn decode(&self, bytes: &[u8]) -> Option<Handle> {
        let (signed, mac) = bytes.split_last_chunk()?;
        let (number, rest) = signed.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (parent, rest) = rest.split_first_chunk()?;
        let (trail, name) = rest.split_first_chunk()?;
        let (number, parent) = (u64::from_be_bytes(*number), u64::from_be_bytes(*parent));
        let handle = Handle { number, parent, trail: *trail, name: str::from_utf8(name).ok()?.to_owned() };
        (self.hash(&[b"handle", signed]) == u64::from_be_bytes(*mac)).then_some(handle)
    }

    /// The handle of an entry of a directory.
    pub fn handle_of(&self, directory: &Handle, name: &str, file: &FileAttributes) -> Handle {
        let parent = directory.number;
        let mut origin = file.origin.split('.');
        if let Some(first) = origin.next().and_then(|text| self.decode(&hex::decode(text).ok()?))
            && origin.any(|mark| mark == self.mark(&first, (parent, name)))
        {
            return first;
        }
        let mut trail = directory.trail;
        if let Some(free) = trail.iter_mut().find(|step| **step == 0).filter(|_| parent != ROOT) {
            *free = directory.step();
        }
        // The place counts too, because a copy through S3 has the id of its source.
        let (id, origin) = (file.id.to_be_bytes(), file.origin.as_bytes());
        let number = self.hash(&[b"number", &parent.to_be_bytes(), name.as_bytes(), &id, origin]);
        Handle { number, parent, trail, name: name[..name.floor_char_boundary(NAME_LENGTH_MAX)].to_owned() }
    }

    /// The origin with which a file has this handle both after and before a rename. A copy elsewhere does not.
    pub fn origin(&self, handle: &Handle, new: (u64, &str), old: (u64, &str)) -> String {
        format!("{}.{}.{}", hex::encode(self.encode(handle)), self.mark(handle, new), self.mark(handle, old))
    }

    /// Whether the file has been renamed away from this location. If it is there all the same, it may be a copy.
    pub fn has_left(&self, handle: &Handle, location: (u64, &str), file: &FileAttributes) -> bool {
        !file.origin.is_empty() && file.origin.ends_with(&self.mark(handle, location))
    }

    fn mark(&self, handle: &Handle, (parent, name): (u64, &str)) -> String {
        format!("{:016x}", self.hash(&[b"place", &handle.number.to_be_bytes(), &parent.to_be_bytes(), name.as_bytes()]))
    }
}

#[cfg(test)]
mod tests {
    use meridian_files::testing::OWNER;

    use super::*;

    #[test]
    fn handles_have_fixed_bytes_and_any_change_is_refused() {
        let (key, file) = (HandleKey([7; 32]), FileAttributes::of(&[], false, OWNER, 0));
        let handle = key.handle_of(&key.handle_of(&Handle::root(), "d", &file), "f", &file);
        let bytes = key.encode(&handle);
        assert_eq!(hex::encode(&bytes), "015401dc2cb5b8a0740b5ee363bb6abcd0d00000000000000000000000663a6e64c916121de1");
        assert_eq!(key.encode(&key.handle_of(&handle, &"x".repeat(255), &file)).len(), 64);
        assert_eq!((key.decode(&bytes), HandleKey([8; 32]).decode(&bytes)), (Some(handle), None));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!((key.decode(&damaged), key.decode(&bytes[..at])), (None, None));
        }
    }
}
