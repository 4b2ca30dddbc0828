//! Files below one prefix of an S3 bucket. The `AWS_*` variables give the credentials, the region and the endpoint.

use std::time::Duration;
use std::{fmt, io};

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, GetOptions, ObjectStore, ObjectStoreExt, RetryConfig};

/// The time limit of one request. A request carries a whole file.
const TIMEOUT: &str = "10m";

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

    pub async fn names(&self) -> io::Result<Vec<String>> {
        let listed = self.store.list_with_delimiter(Some(&self.prefix)).await?;
        Ok(listed.objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
    }

    pub async fn read(&self, name: &str, limit: Option<u64>) -> io::Result<(Vec<u8>, u64)> {
        let path = self.path(name);
        let options = GetOptions { range: limit.map(|limit| (0..limit).into()), ..GetOptions::default() };
        let object = self.store.get_opts(&path, options).await;
        // S3 refuses to read a range of an empty file.
        if object.is_err() && self.store.head(&path).await.is_ok_and(|meta| meta.size == 0) {
            return Ok((Vec::new(), 0));
        }
        let object = object?;
        let size = object.meta.size;
        Ok((object.bytes().await?.into(), size))
    }

    pub async fn write(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.store.put(&self.path(name), bytes.into()).await?;
        Ok(())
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
