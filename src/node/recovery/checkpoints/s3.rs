//! Files below one prefix of an S3 bucket. The `AWS_*` variables give the credentials, the region and the endpoint.

use std::ops::Range;
use std::time::Duration;
use std::{fmt, io};

use futures::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, GetOptions, ObjectStore, ObjectStoreExt, RetryConfig};

use super::destination::{ContentStream, FileListing, FileMetadata, read_at_least};

/// The time limit of one request.
const TIMEOUT: &str = "10m";
/// A larger file is sent in parts of this size. S3 needs at least 5 MiB, and some services need equal parts.
const PART_BYTES: usize = 8 << 20;

#[derive(Clone)]
pub(super) struct Bucket {
    pub url: String,
    store: AmazonS3,
    prefix: Path,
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
        let builder = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), TIMEOUT)
            .with_retry(RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(20), ..Default::default() });
        Ok(Self {
            url: format!("s3://{location}"),
            store: builder.build().map_err(|error| format!("{error}; check the AWS_* variables"))?,
            prefix: Path::parse(prefix).map_err(|error| error.to_string())?,
        })
    }

    pub async fn list(&self, after: &str) -> io::Result<FileListing> {
        let objects = match after {
            "" => self.store.list_with_delimiter(Some(&self.prefix)).await?.objects,
            _ => self.store.list_with_offset(Some(&self.prefix), &self.path(after)).try_collect().await?,
        };
        let files = objects.into_iter().filter_map(|object| {
            let name = object.location.filename().filter(|name| self.path(name) == object.location)?;
            Some((name.to_owned(), FileMetadata { bytes: object.size, modified: Some(object.last_modified.into()) }))
        });
        Ok(files.collect())
    }

    pub async fn read(&self, name: &str, range: Range<u64>) -> io::Result<(Vec<u8>, u64)> {
        let path = self.path(name);
        let options = GetOptions { range: Some(range.into()), ..GetOptions::default() };
        let object = self.store.get_opts(&path, options).await;
        // S3 refuses to read a range of an empty file.
        if object.is_err() && self.store.head(&path).await.is_ok_and(|meta| meta.size == 0) {
            return Ok((Vec::new(), 0));
        }
        let object = object?;
        let size = object.meta.size;
        Ok((object.bytes().await?.into(), size))
    }

    /// The file appears completely or not at all.
    pub async fn write(&self, name: &str, mut pieces: ContentStream<'_>) -> io::Result<()> {
        let mut part = read_at_least(&mut pieces, PART_BYTES).await?;
        if part.len() < PART_BYTES {
            self.store.put(&self.path(name), part.into()).await?;
            return Ok(());
        }
        let mut upload = self.store.put_multipart(&self.path(name)).await?;
        let send = async {
            while !part.is_empty() {
                let rest = part.split_off(part.len().min(PART_BYTES));
                let sent = upload.put_part(std::mem::replace(&mut part, rest).into());
                let (sent, more) =
                    tokio::join!(sent, read_at_least(&mut pieces, PART_BYTES.saturating_sub(part.len())));
                sent?;
                part.extend(more?);
            }
            upload.complete().await?;
            io::Result::Ok(())
        };
        let sent = send.await;
        if sent.is_err() {
            let _ = upload.abort().await;
        }
        sent
    }

    /// Copies the file inside the bucket, and deletes the original. The copy appears completely or not at all.
    pub async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(self.store.rename(&self.path(from), &self.path(to)).await?)
    }

    pub async fn delete(&self, name: &str) -> io::Result<()> {
        Ok(self.store.delete(&self.path(name)).await?)
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }
}

/// Leaves out the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}
