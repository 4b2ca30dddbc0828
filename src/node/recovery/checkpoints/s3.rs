//! Files below one prefix of an S3 bucket. The `AWS_*` variables give the credentials, the region and the endpoint.

mod health;
mod transport;

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::{fmt, io};

use futures::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{BackoffConfig, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig};
use parking_lot::Mutex;

use self::health::{RETRY_FOR, ServiceHealth};
use self::transport::Connector;
use super::destination::{ContentStream, FileListing, FileMetadata, read_at_least};
use crate::runtime::retry::{PAUSE_MAX, PAUSE_MIN};

/// A larger file is sent in parts of this size. S3 needs at least 5 MiB, and some services need equal parts.
const PART_BYTES: usize = 8 << 20;
/// The names of all our files start with this.
const NAME_PREFIX: &str = "cp-";

#[derive(Clone)]
pub(super) struct Bucket {
    pub url: String,
    prefix: Path,
    settings: Arc<AmazonS3Builder>,
    /// Replaced if the bucket asks for checksums.
    store: Arc<Mutex<AmazonS3>>,
    health: Arc<ServiceHealth>,
}

impl Bucket {
    /// Takes `BUCKET` or `BUCKET/PREFIX`.
    pub fn new(location: &str) -> Result<Self, String> {
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty() || !bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
            return Err("the name of the bucket is not valid; write s3://BUCKET/PREFIX".to_owned());
        }
        // This fails if the program has already chosen a provider, which is fine.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let wrong = |error: object_store::Error| format!("{error}; check the AWS_* variables");
        let from_env =
            AmazonS3Builder::from_env().with_bucket_name(bucket).with_http_connector(transport::PlainConnector);
        // Somebody who has forgotten the keys should not wait a minute for an instance role that does not exist.
        let impatient = from_env.clone().with_retry(RetryConfig { max_retries: 3, ..RetryConfig::default() });
        let health = Arc::new(ServiceHealth::default());
        // Each pause is random up to `base` times the last one. With a base of 2, the pauses would hardly grow.
        let backoff = BackoffConfig { init_backoff: PAUSE_MIN, max_backoff: PAUSE_MAX, base: 3.0 };
        let max_retries = RETRY_FOR.div_duration_f64(PAUSE_MIN) as usize;
        let settings = from_env
            .with_credentials(impatient.build().map_err(wrong)?.credentials().clone())
            .with_retry(RetryConfig { backoff, max_retries, retry_timeout: RETRY_FOR })
            .with_http_connector(Connector(health.clone()))
            // Some services lack it, and we delete one file at a time anyway.
            .with_disable_bulk_delete(true);
        Ok(Self {
            url: format!("s3://{location}"),
            prefix: Path::parse(prefix).map_err(|error| error.to_string())?,
            store: Arc::new(Mutex::new(settings.clone().build().map_err(wrong)?)),
            settings: Arc::new(settings),
            health,
        })
    }

    /// The reason why a request is overdue, if one is.
    pub fn delay(&self) -> Option<String> {
        self.health.delay()
    }

    /// Asks only for our own files, because the bucket may have millions of others.
    pub async fn list(&self, after: &str) -> io::Result<FileListing> {
        let mut prefix = self.path(NAME_PREFIX).to_string();
        let mut options = PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
        if self.settings.get_config_value(&AmazonS3ConfigKey::S3Express).is_some_and(|value| value != "false") {
            // S3 Express lists only whole folders.
            prefix.truncate(prefix.len() - NAME_PREFIX.len());
        } else if !after.is_empty() {
            options.offset = Some(self.path(after).to_string());
        }
        let store = self.store();
        let mut files = FileListing::new();
        loop {
            let page = self.health.watch(0, store.list_paginated(Some(&prefix), options.clone())).await?;
            for object in page.result.objects {
                let Some(name) = object.location.filename() else { continue };
                if name > after && self.path(name) == object.location {
                    let modified = Some(object.last_modified.into());
                    files.insert(name.to_owned(), FileMetadata { bytes: object.size, modified });
                }
            }
            options.page_token = page.page_token;
            if options.page_token.is_none() {
                return Ok(files);
            }
        }
    }

    pub async fn read(&self, name: &str, range: Range<u64>) -> io::Result<(Vec<u8>, u64)> {
        let path = self.path(name);
        let options = GetOptions { range: Some(range.into()), ..GetOptions::default() };
        let object = self.health.watch(0, self.store().get_opts(&path, options)).await;
        // S3 refuses to read a range of an empty file.
        let is_refused = object.as_ref().is_err_and(|error| error.kind() == ErrorKind::Other);
        if is_refused && self.size(&path).await.is_ok_and(|size| size == 0) {
            return Ok((Vec::new(), 0));
        }
        let object = object?;
        let size = object.meta.size;
        let mut content = Vec::with_capacity((object.range.end - object.range.start) as usize);
        let mut pieces = object.into_stream();
        while let Some(piece) = self.health.watch(0, pieces.try_next()).await? {
            content.extend_from_slice(&piece);
        }
        Ok((content, size))
    }

    /// The file appears completely or not at all.
    pub async fn write(&self, name: &str, mut pieces: ContentStream<'_>) -> io::Result<()> {
        let path = self.path(name);
        let mut start = read_at_least(&mut pieces, PART_BYTES).await?;
        let rest = start.split_off(start.len().min(PART_BYTES));
        let start = PutPayload::from(start);
        let mut begun = self.begin_upload(&path, start.clone()).await;
        // A bucket with Object Lock needs checksums, but other services refuse them.
        if begun.as_ref().is_err_and(asks_for_checksum) {
            let store = AmazonS3Builder::clone(&self.settings).with_checksum_algorithm(Checksum::SHA256).build()?;
            *self.store.lock() = store;
            begun = self.begin_upload(&path, start.clone()).await;
        }
        drop(start);
        let Some(mut upload) = begun? else { return Ok(()) };
        let finished = self.finish_upload(&mut *upload, rest, pieces).await;
        if finished.is_err() {
            let _ = self.health.watch(0, upload.abort()).await;
        }
        finished
    }

    /// Sends a small file whole, or the first part of a large one. Returns the upload if it is unfinished.
    async fn begin_upload(&self, path: &Path, start: PutPayload) -> io::Result<Option<Box<dyn MultipartUpload>>> {
        let store = self.store();
        let len = start.content_length();
        if len < PART_BYTES {
            self.health.watch(len as u64, store.put(path, start)).await?;
            return Ok(None);
        }
        let mut upload = self.health.watch(0, store.put_multipart(path)).await?;
        if let Err(error) = self.health.watch(len as u64, upload.put_part(start)).await {
            let _ = self.health.watch(0, upload.abort()).await;
            return Err(error);
        }
        Ok(Some(upload))
    }

    /// Sends `part` and the remaining pieces. Reads each part while it sends the one before.
    async fn finish_upload(
        &self,
        upload: &mut dyn MultipartUpload,
        mut part: Vec<u8>,
        mut pieces: ContentStream<'_>,
    ) -> io::Result<()> {
        let mut file_bytes = PART_BYTES as u64;
        let more = read_at_least(&mut pieces, PART_BYTES.saturating_sub(part.len())).await?;
        part.extend(more);
        while !part.is_empty() {
            let rest = part.split_off(part.len().min(PART_BYTES));
            let bytes = part.len() as u64;
            file_bytes += bytes;
            let sent = self.health.watch(bytes, upload.put_part(std::mem::replace(&mut part, rest).into()));
            let (sent, more) = tokio::join!(sent, read_at_least(&mut pieces, PART_BYTES.saturating_sub(part.len())));
            sent?;
            part.extend(more?);
        }
        self.health.watch(file_bytes, upload.complete()).await?;
        Ok(())
    }

    /// Copies the file inside the bucket, and deletes the original. The copy appears completely or not at all.
    pub async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let original = self.path(from);
        let bytes = self.size(&original).await?;
        self.health.watch(bytes, self.store().copy(&original, &self.path(to))).await?;
        self.delete(from).await
    }

    pub async fn delete(&self, name: &str) -> io::Result<()> {
        match self.health.watch(0, self.store().delete(&self.path(name))).await {
            // Unlike S3, Google's service reports that the file was not there.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            deleted => deleted,
        }
    }

    async fn size(&self, path: &Path) -> io::Result<u64> {
        Ok(self.health.watch(0, self.store().head(path)).await?.size)
    }

    fn store(&self) -> AmazonS3 {
        self.store.lock().clone()
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }
}

/// S3 has no error code of its own for this. Its message is "Content-MD5 OR x-amz-checksum- HTTP header is required for
/// Put Object requests with Object Lock parameters", and other services name the first header too.
fn asks_for_checksum(error: &io::Error) -> bool {
    let text = error.to_string().to_ascii_lowercase();
    ["content-md5", "contentmd5", "object lock"].iter().any(|words| text.contains(words))
}

/// Leaves out the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}
