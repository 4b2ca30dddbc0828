//! Reads the lines of an import, as often as needed.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::Path;

use folkmoot_core::document::json;
use folkmoot_terminal::exit::Error;

/// The maximum number of bytes that a node accepts in one import request.
pub(crate) const LINE_BYTES_MAX: usize = 48 << 20;

/// Reads a file line by line, and counts the lines. The file can be read several times.
#[derive(Debug)]
pub(super) struct Lines {
    file: BufReader<File>,
    start: u64,
    number: u64,
}

impl Lines {
    pub fn open(path: &Path) -> Result<Self, Error> {
        let opened = match path.as_os_str() == "-" {
            true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(path),
        };
        let shown = path.display();
        let mut file = opened.map_err(|error| Error::Usage(format!("cannot open {shown}: {error}")))?;
        let start = match file.stream_position() {
            Ok(start) => start,
            // A pipe can be read only once, so copy it to a file.
            Err(_) => {
                let copied = spool(file).map_err(|error| format!("cannot copy {shown} to a temporary file: {error}"));
                file = copied.map_err(|error| Error::Failed(format!("{error}. Import from a file instead")))?;
                0
            }
        };
        let mut lines = Self { file: BufReader::new(file), start, number: 0 };
        if lines.rewind()?.fill_buf().is_ok_and(|bytes| bytes.starts_with(json::BOM.as_bytes())) {
            lines.start += json::BOM.len() as u64;
        }
        lines.rewind()?;
        Ok(lines)
    }

    /// Lets `write` fill a temporary file, and reads that.
    pub fn of_written(write: impl FnOnce(&mut dyn Write) -> Result<(), Error>) -> Result<Self, Error> {
        let mut file = BufWriter::new(tempfile::tempfile().map_err(no_room)?);
        write(&mut file)?;
        let mut file = file.into_inner().map_err(|error| no_room(error.into_error()))?;
        file.rewind().map_err(no_room)?;
        Ok(Self { file: BufReader::new(file), start: 0, number: 0 })
    }

    /// Goes back to the first line, and returns the bytes from there.
    pub fn rewind(&mut self) -> Result<&mut impl BufRead, Error> {
        self.number = 0;
        self.file.seek(SeekFrom::Start(self.start)).map_err(|error| self.unreadable(&error))?;
        Ok(&mut self.file)
    }

    /// Reads the next line that is not blank. A line that is too long is truncated to one byte over the limit, so that
    /// it is still refused.
    pub fn next(&mut self) -> Result<Option<(u64, Vec<u8>)>, Error> {
        loop {
            let mut line = Vec::new();
            let read = (&mut self.file).take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line);
            let read = read.and_then(|read| match line.len() > LINE_BYTES_MAX && !line.ends_with(b"\n") {
                true => self.file.skip_until(b'\n').map(|_| read),
                false => Ok(read),
            });
            self.number += 1;
            match read {
                Ok(0) => return Ok(None),
                Ok(_) if line.trim_ascii().is_empty() => {}
                Ok(_) => return Ok(Some((self.number, line))),
                Err(error) => return Err(self.unreadable(&error)),
            }
        }
    }

    fn unreadable(&self, error: &io::Error) -> Error {
        Error::Failed(format!("line {}: cannot be read: {error}", self.number))
    }
}

fn spool(mut pipe: File) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    io::copy(&mut pipe, &mut file)?;
    Ok(file)
}

pub(super) fn no_room(error: io::Error) -> Error {
    Error::Failed(format!("cannot write a temporary file: {error}. Set TMPDIR to a folder with more room"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_can_be_read_twice_and_reading_continues_after_an_oversized_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let long = "x".repeat(LINE_BYTES_MAX + 5);
        std::fs::write(file.path(), format!("a\n\n{long}\n\u{fffd}\nlast")).unwrap();
        let mut lines = Lines::open(file.path()).unwrap();
        for _ in 0..2 {
            lines.rewind().unwrap();
            let mut lengths = Vec::new();
            while let Some((number, line)) = lines.next().unwrap() {
                lengths.push((number, line.len()));
            }
            assert_eq!(lengths, [(1, 2), (3, LINE_BYTES_MAX + 1), (4, 4), (5, 4)]);
        }
    }
}
