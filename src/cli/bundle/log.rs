//! Reads the end of the node's log.
//!
//! If the size limit cuts a line, the whole line is dropped. It could contain half of a secret, which `scrub` would not
//! detect.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use crate::doctor::gather::{Probe, bounded, output_of};

/// About 10,000 lines.
const BYTES_MAX: u64 = 2 << 20;

pub async fn recent(file: Option<PathBuf>) -> Probe<String> {
    if let Some(path) = file {
        return bounded(move || tail(&path, BYTES_MAX).map_err(|error| format!("{}: {error}", path.display()))).await;
    }
    // The newest lines come first, so the size limit cuts the oldest ones.
    let arguments = ["--unit=folkmoot", "--reverse", "--lines=10000", "--output=short-iso", "--no-pager", "--quiet"];
    let text = output_of("journalctl", &arguments, BYTES_MAX).await;
    let text = text.map_err(|error| format!("{error}. Use sudo, or name the log with --log-file"))?;
    Ok(text.split_inclusive('\n').rev().filter(|line| line.ends_with('\n')).collect())
}

fn tail(path: &Path, bytes_max: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    let start = file.seek(SeekFrom::End(0))?.saturating_sub(bytes_max);
    file.seek(SeekFrom::Start(start))?;
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).split_inclusive('\n').skip(usize::from(start > 0)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_the_limit_cuts_is_dropped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "fm1secret\nlast\n").unwrap();
        assert_eq!([11, 15].map(|limit| tail(file.path(), limit).unwrap()), ["last\n", "fm1secret\nlast\n"]);
    }
}
