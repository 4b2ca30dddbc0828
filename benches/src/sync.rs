//! Measures the time of one write to a file, followed by `fdatasync`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use folkmoot_terminal::exit::Error;

/// Appends `len` bytes for each sample. Each sync must also store the new length of the file.
pub fn append(dir: &Path, len: usize, samples: u64) -> Result<Vec<Duration>, Error> {
    measure(dir, 0, len, samples).map_err(|error| failed(dir, &error))
}

/// Overwrites `len` bytes for each sample, in a file that is already written and synced.
pub fn overwrite(dir: &Path, len: usize, samples: u64) -> Result<Vec<Duration>, Error> {
    measure(dir, samples, len, samples).map_err(|error| failed(dir, &error))
}

fn measure(dir: &Path, blocks_prepared: u64, len: usize, samples: u64) -> io::Result<Vec<Duration>> {
    let path = dir.join("sync");
    let file = File::create(&path)?;
    let (old, new) = (vec![0xA5; len], vec![0x5A; len]);
    for n in 0..blocks_prepared {
        file.write_all_at(&old, n * len as u64)?;
    }
    file.sync_all()?;
    let mut times = Vec::new();
    for n in 0..samples {
        let before = Instant::now();
        file.write_all_at(&new, n * len as u64)?;
        file.sync_data()?;
        times.push(before.elapsed());
    }
    std::fs::remove_file(&path)?;
    Ok(times)
}

fn failed(dir: &Path, error: &io::Error) -> Error {
    Error::Failed(format!("cannot sync a file in {}: {error}", dir.display()))
}
