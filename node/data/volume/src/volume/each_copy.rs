//! Reads the two copies of a volume apart, so that the damage of one is found, and is repaired from the other.
//!
//! Invariant: bytes of one copy overwrite those of the other only if they are verified, or are equal to them.

use std::ops::Range;
use std::sync::Arc;

use meridian_env::{DiskError, DiskFile};

use crate::disks::DataDisk;
use crate::error::invalid;
use crate::format::file_header::FileHeader;
use crate::format::journal::as_gap;
use crate::format::needle::{claimed, span, verify};
use crate::format::packed_file::{Packed, PackedNames, VolumeFile};
use crate::volume::Volume;
use crate::volume::repair::{damaged_parts, repair};
use crate::{DamagedRange, VolumeError};

impl Volume {
    /// The data file of each copy, for reading. A copy that has lost its file is given up. Blocks.
    pub(crate) fn copy_files(&self) -> Result<Vec<Arc<dyn DiskFile>>, DiskError> {
        let disks = self.disk.disks();
        let packed = self.data.packed_names();
        let mut files = Vec::new();
        for disk in disks.iter().filter(|_| disks.len() > 1) {
            match self.file_on(disk, packed.as_ref()) {
                Ok(file) => files.push(file),
                Err(error) if error.is_of_process() => return Err(error),
                Err(_) if self.data.packed_names() != packed => return self.copy_files(),
                Err(error) => _ = self.disk.lose(disk.id, &error),
            }
        }
        let only: Arc<dyn DiskFile> = self.data.clone();
        Ok(if files.len() > 1 { files } else { vec![only] })
    }

    fn file_on(&self, disk: &DataDisk, packed: Option<&PackedNames>) -> Result<Arc<dyn DiskFile>, DiskError> {
        let file = disk.device.open(&disk.beside(&self.files.data))?;
        let Some(PackedNames { data, places }) = packed else { return Ok(file) };
        let names = PackedNames { data: disk.beside(data), places: places.each_ref().map(|path| disk.beside(path)) };
        let packed = Packed::open(&*disk.device, &names, &FileHeader { identity: self.identity, code: self.code })?;
        Ok(VolumeFile::of_packed(file, packed.ok_or_else(|| invalid(&names.data, "its places can't be read"))?))
    }

    /// Repairs each damaged range that one of the two copies has intact. Blocks.
    pub(crate) fn repair_from_copies(&self) {
        let damaged = self.tail.lock().damaged.clone();
        if damaged.is_empty() || !self.disk.has_twin() {
            return;
        }
        let files = self.copy_files().unwrap_or_default();
        let try_repair = |part: Range<u64>, ranges: &[DamagedRange]| {
            let has_needles = |bytes: &Vec<u8>| {
                let key_at = |offset: u64| Some(claimed(bytes.get((offset - part.start) as usize..)?)?.key);
                ranges.iter().all(|range| range.key.is_none_or(|key| key_at(range.offset) == Some(key)))
            };
            let mut found = files.iter().filter_map(|file| read(&**file, part.clone())).filter(has_needles);
            found.any(|bytes| repair(self, part.start, &bytes.into()).is_ok())
        };
        for part in damaged_parts(&damaged) {
            let ranges: Vec<DamagedRange> = damaged.iter().filter(|it| part.contains(&it.offset)).copied().collect();
            if !try_repair(part.clone(), &ranges) && ranges.len() > 1 {
                // Each copy may have other needles of this part intact.
                for range in ranges.iter().filter(|range| range.offset + range.length <= part.end) {
                    try_repair(range.offset..range.offset + range.length, &[*range]);
                }
            }
        }
    }

    /// The bytes of `range` from a copy in which they begin with an intact live needle. Call it if a read has not
    /// returned one. Blocks.
    pub(crate) fn read_intact_copy(&self, range: Range<u64>) -> Option<Vec<u8>> {
        let files = self.copy_files().ok().filter(|files| files.len() > 1)?;
        files.iter().filter_map(|file| read(&**file, range.clone())).find(|bytes| {
            let header = verify(self.identity, range.start, bytes).ok();
            let Some(header) = header.filter(|header| self.is_live(header.key, range.start)) else { return false };
            self.note_damage(DamagedRange { offset: range.start, length: span(header.length), key: Some(header.key) });
            true
        })
    }

    /// Fails unless both copies have these bytes of live needles at `offset`. The first needle in which they differ is
    /// then listed as damaged. Blocks.
    pub(crate) fn check_copies_have(&self, offset: u64, bytes: &[u8]) -> Result<(), VolumeError> {
        if !self.disk.has_twin() {
            return Ok(());
        }
        for file in self.copy_files()? {
            let mut found = Vec::new();
            file.append_at(&mut found, bytes.len(), offset)?;
            if found == bytes {
                continue;
            }
            let at = offset + found.iter().zip(bytes).take_while(|(one, other)| one == other).count() as u64;
            self.visit_entries(&mut |entry| {
                let range = DamagedRange { offset: entry.1.offset(), length: span(entry.1.length), key: Some(entry.0) };
                let is_hit = as_gap(&entry).is_none() && (range.offset..range.offset + range.length).contains(&at);
                if is_hit && self.is_live(entry.0, range.offset) {
                    self.note_damage(range);
                }
            })?;
            return Err(VolumeError::CorruptNeedle { volume: self.id(), offset: at });
        }
        Ok(())
    }
}

/// `None` unless all of it can be read.
fn read(file: &dyn DiskFile, range: Range<u64>) -> Option<Vec<u8>> {
    let size = (range.end - range.start) as usize;
    let mut bytes = Vec::new();
    (file.append_at(&mut bytes, size, range.start).ok()? == size).then_some(bytes)
}
