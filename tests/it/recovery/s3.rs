//! A server for S3 with the bucket `backups`.
//!
//! By default, this is moto. To use another server, name it in `FOLKMOOT_TEST_S3`. It must have the bucket, and accept
//! `folkmoot` as the access key and as the secret.

use std::process::{Command, Stdio};

use super::fake_s3;
use crate::harness::{Http, LIMIT, Launch, Reaped, free_port, until};

pub struct S3 {
    pub http: Http,
    _moto: Option<Reaped>,
}

impl S3 {
    pub async fn start() -> Self {
        if let Ok(url) = std::env::var("FOLKMOOT_TEST_S3") {
            return Self { http: Http::new(&url), _moto: None };
        }
        let port = free_port().to_string();
        let moto = Command::new("moto_server").args(["-p", &port]).stderr(Stdio::null()).spawn();
        let moto = Reaped(moto.expect("this test needs `moto_server`"));
        let http = Http::new(&format!("http://127.0.0.1:{port}"));
        let create_bucket = async || http.send("PUT", "/backups", &[], "").await.map_err(|error| error.to_string());
        assert_eq!(until("the start of moto", 3 * LIMIT, create_bucket).await.status, 200);
        Self { http, _moto: Some(moto) }
    }

    pub fn variables(&self) -> [(&'static str, &str); 5] {
        fake_s3::variables(&self.http.base)
    }

    pub fn give_to(&self, launch: Launch) -> Launch {
        fake_s3::with_service(launch, &self.http.base)
    }
}
