//! Measures the time of an append to a file, followed by `fdatasync`.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use folkmoot_terminal::exit::Error;

/// Appends `len` bytes for each sample. Each sync must also store the new length of the file.
pub fn append(dir: &Path, len: usize, samples: u64) -> Result<Vec<Duration>, Error> {
    let failed = |error| Error::Failed(format!("cannot sync a file in {}: {error}", dir.display()));
    measure(&dir.join("sync"), &vec![0x5A; len], samples).map_err(failed)
}

fn measure(path: &Path, bytes: &[u8], samples: u64) -> io::Result<Vec<Duration>> {
    // The file stays until the end of the run, because freeing its blocks would delay the next turn.
    let mut file = File::options().create(true).append(true).open(path)?;
    file.sync_all()?;
    let mut times = Vec::new();
    for _ in 0..samples {
        let before = Instant::now();
        file.write_all(bytes)?;
        file.sync_data()?;
        times.push(before.elapsed());
    }
    Ok(times)
}
