//! The files of the write-ahead log.
//!
//! A file contains a [`LogFileHeader`], then records with consecutive numbers, then zeros. Each record fills whole
//! sectors, and each sector has a checksum:
//!
//! ```text
//! sector   xxh3-64 of the rest | record's number u64 | record's hash u32 | record's length u32 | index u32 | data
//! header   the record with the number 0: store 16 | acceptor 16 | first u64 | cluster 16, if there is one
//! ```
//!
//! A power cut can leave the last record incomplete. Nobody got an acknowledgement for such a *torn* record, so a
//! reader ignores it. A broken record is *damage* if a later record follows, or if it has a flipped bit.
//!
//! A [`RecordCipher`] encrypts the header and each record before they are cut into sectors. So these rules do not
//! depend on encryption.

use std::borrow::Cow;

use xxhash_rust::xxh3::xxh3_64;

use crate::clock::ClusterId;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};

/// The smallest unit that a disk writes.
pub const SECTOR_BYTES: usize = 512;
const DATA_BYTES: usize = SECTOR_BYTES - 28;
const HEADER_NUMBER: u64 = 0;
/// The search for a flipped bit takes 4,096 hashes for each sector. So it covers only this many sectors of a file.
const SEARCHED_SECTORS_MAX: usize = 16;

/// The header of a file of the write-ahead log. It names the store that the file belongs to, so that a start never
/// replays the log of another store. Each flush saves the header of the next file in the store, which tells a start
/// where the replay begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogFileHeader {
    /// A random id. A rebuilt store gets a new one.
    pub store: [u8; 16],
    /// The id under which this node voted at the time of the last flush.
    pub acceptor: [u8; 16],
    /// The number of the file's first record. It is also the name of the file.
    pub first: u64,
    pub cluster: Option<ClusterId>,
}

impl LogFileHeader {
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = ByteWriter::new();
        writer.raw(&self.store);
        writer.raw(&self.acceptor);
        writer.u64(self.first);
        self.cluster.iter().for_each(|cluster| writer.raw(&cluster.0));
        writer.bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = ByteReader::new(bytes);
        let store = reader.array()?;
        let acceptor = reader.array()?;
        let first = reader.u64()?;
        let cluster = if reader.is_empty() { None } else { Some(ClusterId(reader.array()?)) };
        reader.finish()?;
        Ok(Self { store, acceptor, first, cluster })
    }
}

/// Encrypts and decrypts the records of the write-ahead log. `file` is the number in the name of the log file, and
/// `number` is that of the record.
pub trait RecordCipher {
    fn encrypt_record(&self, file: u64, number: u64, record: &[u8]) -> Vec<u8>;
    /// Returns `None` unless the bytes were encrypted with this key, and for this place.
    fn decrypt_record(&self, file: u64, number: u64, stored: &[u8]) -> Option<Vec<u8>>;
}

/// A request to append one commit's record to the write-ahead log on disk. It holds the bytes of the record, its
/// number, and the header of the file that it belongs in.
#[derive(Debug)]
pub struct LogAppend {
    pub file: LogFileHeader,
    pub number: u64,
    pub record: Vec<u8>,
}

impl LogAppend {
    /// True if the record goes into a new file. The new file replaces any file with the same name.
    pub fn starts_file(&self) -> bool {
        self.number == self.file.first
    }

    /// The length of [`LogAppend::sectors`]. Encryption can add a sector.
    pub fn bytes(&self) -> usize {
        (self.record.len().div_ceil(DATA_BYTES) + usize::from(self.starts_file())) * SECTOR_BYTES
    }

    /// The bytes to write after the previous record.
    pub fn sectors(&self) -> Vec<u8> {
        self.sectors_with(None)
    }

    /// Like [`LogAppend::sectors`], for a log that may be encrypted.
    pub fn sectors_with(&self, cipher: Option<&dyn RecordCipher>) -> Vec<u8> {
        let mut sectors = Vec::with_capacity(self.bytes());
        let mut write = |number, record: &[u8]| match cipher {
            Some(cipher) => {
                write_sectors(number, &cipher.encrypt_record(self.file.first, number, record), &mut sectors)
            }
            None => write_sectors(number, record, &mut sectors),
        };
        if self.starts_file() {
            write(HEADER_NUMBER, &self.file.encode());
        }
        write(self.number, &self.record);
        sectors
    }
}

fn write_sectors(number: u64, record: &[u8], sectors: &mut Vec<u8>) {
    let hash = xxh3_64(record) as u32;
    for (data, index) in record.chunks(DATA_BYTES).zip(0..) {
        let start = sectors.len();
        sectors.extend([0, number].map(u64::to_le_bytes).as_flattened());
        sectors.extend([hash, record.len() as u32, index].map(u32::to_le_bytes).as_flattened());
        sectors.extend(data);
        sectors.resize(start + SECTOR_BYTES, 0);
        let (checksum, rest) = sectors[start..].split_at_mut(8);
        checksum.copy_from_slice(&xxh3_64(rest).to_le_bytes());
    }
}

/// A fixed-size block that was read from a file of the write-ahead log, and whose checksum is correct. It holds one
/// piece of a record, and says which piece of which record that is.
struct Sector<'a> {
    number: u64,
    hash: u32,
    len: usize,
    index: usize,
    data: &'a [u8],
}

impl<'a> Sector<'a> {
    fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        if bytes.len() != SECTOR_BYTES || reader.u64().ok()? != xxh3_64(reader.rest()) {
            return None;
        }
        let number = reader.u64().ok()?;
        let mut word = || reader.array().ok().map(u32::from_le_bytes);
        let hash = word()?;
        let len = word()? as usize;
        let index = word()? as usize;
        Some(Self { number, hash, len, index, data: reader.rest() })
    }

    /// The record that begins with this sector, up to its first missing sector. `rest` is the rest of the file.
    fn record(&self, rest: &'a [u8]) -> Cow<'a, [u8]> {
        if let Some(record) = self.data.get(..self.len) {
            return record.into();
        }
        let mut record = self.data.to_vec();
        let sectors = rest.chunks(SECTOR_BYTES).map_while(Sector::read);
        for (index, sector) in (1..self.len.div_ceil(DATA_BYTES)).zip(sectors) {
            if (sector.number, sector.hash, sector.index) != (self.number, self.hash, index) {
                break;
            }
            record.extend(sector.data);
        }
        record.truncate(self.len);
        record.into()
    }
}

/// Returns the sector with one bit changed, if this makes it correct. An unfinished write leaves no such sector.
fn without_flipped_bit(sector: &[u8]) -> Option<Vec<u8>> {
    let mut sector = sector.to_vec();
    for bit in 0..sector.len() * 8 {
        sector[bit / 8] ^= 1 << (bit % 8);
        if Sector::read(&sector).is_some() {
            return Some(sector);
        }
        sector[bit / 8] ^= 1 << (bit % 8);
    }
    None
}

/// Returns a copy of the file in which single flipped bits are corrected.
pub(in crate::engine) fn corrected(file: &[u8]) -> Vec<u8> {
    let mut file = file.to_vec();
    let broken =
        file.chunks_mut(SECTOR_BYTES).filter(|sector| Sector::read(sector).is_none() && **sector != [0; SECTOR_BYTES]);
    for sector in broken.take(SEARCHED_SECTORS_MAX) {
        without_flipped_bit(sector).into_iter().for_each(|correct| sector.copy_from_slice(&correct));
    }
    file
}

/// Corrects single flipped bits, and cuts the file at the first sector that is still broken or empty.
pub fn intact_prefix(file: &[u8]) -> Vec<u8> {
    let mut file = corrected(file);
    file.truncate(file.chunks(SECTOR_BYTES).map_while(Sector::read).count() * SECTOR_BYTES);
    file
}

/// The result of reading one file of the write-ahead log: its header, its complete records, and any damage or torn
/// write.
#[derive(Debug, Default)]
pub struct LogFileContents<'a> {
    pub header: Option<LogFileHeader>,
    /// The complete records, in order. Without damage, their numbers are consecutive.
    pub records: Vec<Cow<'a, [u8]>>,
    /// The first damage.
    pub damage: Option<String>,
    /// The number of sectors that are neither zero nor part of a complete record.
    pub stray_sectors: usize,
    /// The beginning of the torn record, if there is one.
    pub torn: Cow<'a, [u8]>,
}

impl<'a> LogFileContents<'a> {
    /// Reads a file. `first` is the number in its name.
    pub fn read(first: u64, file: &'a [u8]) -> Self {
        Self::read_with(first, file, None)
    }

    /// Like [`LogFileContents::read`], for a log that may be encrypted.
    pub fn read_with(first: u64, file: &'a [u8], cipher: Option<&dyn RecordCipher>) -> Self {
        let mut contents = Self::default();
        let mut at = 0;
        let mut expected = first;
        let mut searched = 0;
        while at < file.len() {
            let start = at;
            at = file.len().min(at + SECTOR_BYTES);
            let bytes = &file[start..at];
            if bytes == &[0; SECTOR_BYTES][..bytes.len()] {
                continue;
            }
            let Some(sector) = Sector::read(bytes) else {
                contents.stray_sectors += 1;
                searched += 1;
                if searched <= SEARCHED_SECTORS_MAX && without_flipped_bit(bytes).is_some() {
                    contents.damage.get_or_insert_with(|| format!("the sector at byte {start} has a flipped bit"));
                }
                continue;
            };
            if sector.number > expected {
                contents.damage.get_or_insert_with(|| format!("record {expected} is broken, but later ones follow"));
            } else if sector.number > first && contents.header.is_none() {
                contents.damage.get_or_insert_with(|| "its header is broken".to_owned());
            }
            match (sector.index == 0).then(|| sector.record(&file[at..])) {
                Some(header) if start == 0 && sector.number == HEADER_NUMBER => {
                    let header = contents.decrypt(cipher, first, HEADER_NUMBER, header);
                    contents.header = header.and_then(|header| LogFileHeader::decode(&header).ok());
                }
                Some(record) if record.len() == sector.len && sector.number >= expected => {
                    at = at.max(start + sector.len.div_ceil(DATA_BYTES) * SECTOR_BYTES);
                    expected = sector.number.saturating_add(1);
                    let record = contents.decrypt(cipher, first, sector.number, record);
                    contents.records.extend(record);
                }
                part => {
                    contents.stray_sectors += 1;
                    part.into_iter().for_each(|part| contents.torn = part);
                }
            }
        }
        // The header and the first record are one write. Without the header, this write is torn.
        if contents.header.is_none() && contents.damage.is_none() {
            contents.records.clear();
        }
        contents
    }

    /// All sectors of `stored` have correct checksums. So a failure is damage, and not a torn write.
    fn decrypt(
        &mut self,
        cipher: Option<&dyn RecordCipher>,
        file: u64,
        number: u64,
        stored: Cow<'a, [u8]>,
    ) -> Option<Cow<'a, [u8]>> {
        let Some(cipher) = cipher else { return Some(stored) };
        let record = cipher.decrypt_record(file, number, &stored);
        if record.is_none() {
            self.damage.get_or_insert_with(|| format!("record {number} cannot be decrypted"));
        }
        record.map(Cow::Owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: LogFileHeader =
        LogFileHeader { store: [1; 16], acceptor: [2; 16], first: 7, cluster: Some(ClusterId([3; 16])) };

    /// A file whose records have these lengths. They contain zeros, which must not be taken for unwritten space.
    fn file(lengths: &[usize]) -> Vec<u8> {
        let append = |(len, number): (&usize, u64)| LogAppend { file: HEADER, number, record: vec![0; *len] };
        lengths.iter().zip(HEADER.first..).map(append).flat_map(|append| append.sectors()).collect()
    }

    fn lengths(contents: &LogFileContents<'_>) -> Vec<usize> {
        contents.records.iter().map(|record| record.len()).collect()
    }

    #[test]
    fn records_of_any_length_are_read_back() {
        let written = [1, DATA_BYTES, DATA_BYTES + 1, 2 * DATA_BYTES, 100_000];
        let file = [file(&written), vec![0; 1_000]].concat();
        let contents = LogFileContents::read(7, &file);
        assert_eq!(lengths(&contents), written);
        assert_eq!((contents.header, contents.damage, contents.stray_sectors), (Some(HEADER), None, 0));
    }

    #[test]
    #[ignore = "slow"]
    fn every_flipped_bit_is_found() {
        let mut file = file(&[10, 600]);
        let used = file.len();
        file.resize(used + 64, 0);
        for bit in 0..file.len() * 8 {
            file[bit / 8] ^= 1 << (bit % 8);
            let contents = LogFileContents::read(7, &file);
            assert_eq!(contents.damage.is_some(), bit / 8 < used, "bit {bit}");
            assert!(contents.stray_sectors > 0, "bit {bit}");
            file[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn a_torn_write_is_ignored_whichever_sectors_it_lacks() {
        for (earlier, filler) in [(&[][..], 0), (&[10], 0), (&[10], 0xa5)] {
            let start = file(earlier).len();
            let whole = file(&[earlier, &[2_000]].concat());
            for missing in 1..1 << ((whole.len() - start) / SECTOR_BYTES) {
                let mut torn = whole.clone();
                let sectors = torn[start..].chunks_mut(SECTOR_BYTES).enumerate();
                sectors.filter(|(n, _)| missing >> n & 1 == 1).for_each(|(_, sector)| sector.fill(filler));
                let contents = LogFileContents::read(7, &torn);
                assert_eq!((&lengths(&contents)[..], contents.damage), (earlier, None), "{missing:b}");
            }
        }
    }

    #[test]
    fn a_lost_sector_before_a_later_record_is_damage() {
        for lost in 0..4 {
            let mut file = file(&[10, 600, 20]);
            file[lost * SECTOR_BYTES..][..SECTOR_BYTES].fill(0);
            let contents = LogFileContents::read(7, &file);
            assert!(contents.damage.is_some(), "sector {lost}");
            assert_eq!(lengths(&contents).last(), Some(&20), "later records can be recovered");
        }
    }
}
