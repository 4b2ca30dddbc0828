//! Reads a *chain* of checkpoints (a full one, and the incremental ones that build on it) from a directory or a bucket,
//! piece by piece.
//!
//! The decoding runs on its own thread, and asks the calling task for each piece. So each read has its time limit, and
//! the thread ends when the caller gives up.

use std::io::{self, BufRead, Read};
use std::time::Instant;

use folkmoot_core::engine::checkpoint::{
    CheckpointChain, CheckpointError, CheckpointHeader, HEADER_BYTES_MAX, check_file,
};
use futures::stream::BoxStream;
use tokio::sync::{mpsc, oneshot};

use super::catalog::{CHAIN_FILES_MAX, CHANGES_SUFFIX, file_name};
use super::destination::{Destination, FileListing};
use super::error::{CheckpointsError, Result};
use super::merging::SMALL_BYTES;
use crate::data::DataNode;
use crate::runtime::replica_lock::block_in_place;
use crate::runtime::supervisor::run_blocking;
use crate::store::{CheckpointKeys, Decryptor};

/// A piece is 1/32 of its file, within these limits. Larger pieces need fewer requests.
const PIECE_BYTES_MIN: usize = 256 << 10;
const PIECE_BYTES_MAX: usize = 8 << 20;
/// A running shipper may soon merge its newest files. So this many are read at once, if they are small.
const NEWEST_FILES: usize = 32;

/// The bytes of an exported checkpoint (a backup of the whole state), as a stream of chunks. Together they form one
/// self-contained file that is not encrypted. If the stream yields an error, the file is incomplete.
pub type Export = BoxStream<'static, Result<Vec<u8>>>;

/// A checkpoint file that is being read and decrypted piece by piece, from a directory or a bucket.
struct Download {
    name: String,
    bytes: u64,
    decryptor: Decryptor,
    start: Vec<u8>,
}

/// A blocking reader of one checkpoint file, for the thread that decodes it. It asks the async task that downloads the
/// file for each next piece.
pub(super) struct BlockingFileReader {
    number: usize,
    piece: io::Cursor<Vec<u8>>,
    requests: mpsc::Sender<(usize, oneshot::Sender<Vec<u8>>)>,
}

impl BufRead for BlockingFileReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.piece.fill_buf()?.is_empty() {
            let (reply, piece) = oneshot::channel();
            let _ = self.requests.blocking_send((self.number, reply));
            self.piece = io::Cursor::new(piece.blocking_recv().map_err(io::Error::other)?);
        }
        self.piece.fill_buf()
    }

    fn consume(&mut self, len: usize) {
        self.piece.consume(len);
    }
}

impl Read for BlockingFileReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.piece.read(into)
    }
}

/// A reader for one checkpoint file, or for the whole chain that ends with it: the full checkpoint, and the incremental
/// files up to this one.
#[derive(Clone)]
pub(super) struct ChainReader {
    destination: Destination,
    name: String,
    /// The last checkpoint to take from a file of shipped changes.
    last_id: String,
    node: Option<DataNode>,
}

impl ChainReader {
    pub fn new(destination: &Destination, name: &str, last_id: &str) -> Self {
        Self { destination: destination.clone(), name: name.to_owned(), last_id: last_id.to_owned(), node: None }
    }

    /// Lets the work pause while the clients of this node write.
    pub fn yielding_to(self, node: &DataNode) -> Self {
        Self { node: Some(node.clone()), ..self }
    }

    /// See [`check_file`].
    pub async fn verify_single_file(&self, until_ms: u64) -> Result<CheckpointHeader> {
        let file = self.open(&self.name, SMALL_BYTES).await?;
        self.decode(vec![file], move |mut inputs| check_file(inputs.remove(0), until_ms).map_err(|it| it.to_string()))
            .await
    }

    /// Opens the chain, and passes it to `work`.
    pub async fn with_chain<T: Send + 'static>(
        &self,
        work: impl FnOnce(CheckpointChain<BlockingFileReader>) -> std::result::Result<T, CheckpointError> + Send + 'static,
    ) -> Result<T> {
        let files = self.open_chain().await?;
        let last_id = self.last_id.clone();
        let names: Vec<String> = files.iter().map(|file| file.name.clone()).collect();
        let read = move |mut inputs: Vec<BlockingFileReader>| {
            let mut chain =
                CheckpointChain::open(inputs.remove(0)).map_err(|error| format!("{}: {error}", names[0]))?;
            for (input, name) in inputs.into_iter().zip(&names[1..]) {
                let pushed = match name.strip_suffix(CHANGES_SUFFIX) {
                    Some(_) if Some(name) == names.last() => chain.push_changes(input, &last_id),
                    Some(id) => chain.push_changes(input, id),
                    None => chain.push(input),
                };
                pushed.map_err(|error| format!("{name}: {error}"))?;
            }
            work(chain).map_err(|error| error.to_string())
        };
        self.decode(files, read).await
    }

    /// Folds the chain into one file. `header` is the result of [`CheckpointChain::verify`].
    pub fn export(self, header: CheckpointHeader) -> Export {
        let (sender, mut pieces) = mpsc::channel(4);
        let fold = move |chain: CheckpointChain<BlockingFileReader>| {
            chain.merge_into_full(&header, |piece| _ = sender.blocking_send(piece))
        };
        let mut folding = Box::pin(async move { self.with_chain(fold).await });
        Box::pin(async_stream::stream! {
            let folded = loop {
                let piece = tokio::select! {
                    folded = &mut folding => break folded,
                    Some(piece) = pieces.recv() => piece,
                };
                yield Ok(piece);
            };
            while let Ok(piece) = pieces.try_recv() {
                yield Ok(piece);
            }
            if let Err(error) = folded {
                yield Err(error);
            }
        })
    }

    /// The files of the chain, the full checkpoint first.
    async fn open_chain(&self) -> Result<Vec<Download>> {
        let listing =
            if self.name.ends_with(CHANGES_SUFFIX) { self.destination.list("").await? } else { FileListing::new() };
        let mut files = vec![self.open(&self.name, SMALL_BYTES).await?];
        // With more files, the chain has no full checkpoint, and `CheckpointChain::open` refuses it.
        while let Some(child) = files.last().filter(|_| files.len() < CHAIN_FILES_MAX + listing.len()) {
            let header = CheckpointHeader::read(&child.start)
                .map_err(|error| self.unusable(&format!("{}: {error}", child.name)))?;
            let Some(id) = header.parent else { break };
            let checkpoint = file_name(&id)?;
            let changes = format!("{id}{CHANGES_SUFFIX}");
            let is_shipped = child.name.ends_with(CHANGES_SUFFIX) && !listing.contains_key(&checkpoint);
            let len = if is_shipped && files.len() < NEWEST_FILES { SMALL_BYTES } else { HEADER_BYTES_MAX };
            match self.open(if is_shipped { &changes } else { &checkpoint }, len).await {
                Err(CheckpointsError::NotFound(_)) => {
                    let name = if is_shipped { format!("{changes} or {checkpoint}") } else { checkpoint };
                    return Err(
                        self.unusable(&format!("it builds on {name}, which is missing in {}", self.destination))
                    );
                }
                parent => files.push(parent?),
            }
        }
        files.reverse();
        Ok(files)
    }

    async fn open(&self, name: &str, len: usize) -> Result<Download> {
        let (start, bytes) = self.destination.read(name, 0..CheckpointKeys::stored_prefix_bytes(len) as u64).await?;
        let opened = self.destination.keys.decryptor(&start, bytes as usize).and_then(|mut decryptor| {
            Ok(Download { name: name.to_owned(), bytes, start: decryptor.push(start)?, decryptor })
        });
        opened.map_err(|error| CheckpointsError::from_envelope_error(&self.destination.location_of(name), error))
    }

    /// The result is empty at the end of the file.
    async fn next_piece(&self, file: &mut Download) -> Result<Vec<u8>> {
        let range = file.decryptor.next_range((file.bytes as usize / 32).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX));
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let (piece, _) = self.destination.read(&file.name, range.start as u64..range.end as u64).await?;
        let content = block_in_place(|| file.decryptor.push(piece));
        content.map_err(|error| CheckpointsError::from_envelope_error(&self.destination.location_of(&file.name), error))
    }

    async fn decode<T: Send + 'static>(
        &self,
        mut files: Vec<Download>,
        work: impl FnOnce(Vec<BlockingFileReader>) -> std::result::Result<T, String> + Send + 'static,
    ) -> Result<T> {
        let (sender, mut requests) = mpsc::channel(1);
        let input = move |(number, file): (usize, &mut Download)| BlockingFileReader {
            number,
            piece: io::Cursor::new(std::mem::take(&mut file.start)),
            requests: sender.clone(),
        };
        let inputs = files.iter_mut().enumerate().map(input).collect();
        let serve = async {
            let mut resumed = Instant::now();
            while let Some((number, reply)) = requests.recv().await {
                let worked = resumed.elapsed();
                let piece = self.next_piece(&mut files[number]).await?;
                if let Some(node) = self.node.clone().filter(|_| !piece.is_empty()) {
                    run_blocking(move || node.inner.pressure.throttle_background(worked)).await;
                }
                let _ = reply.send(piece);
                resumed = Instant::now();
            }
            Ok::<_, CheckpointsError>(())
        };
        let decode = async { Ok(run_blocking(move || work(inputs)).await) };
        tokio::try_join!(serve, decode)?.1.map_err(|reason| self.unusable(&reason))
    }

    fn unusable(&self, reason: &str) -> CheckpointsError {
        CheckpointsError::Unusable(format!("{} cannot be restored: {reason}", self.destination.location_of(&self.name)))
    }
}
