//! Compresses large answers and events for clients that accept gzip.

use std::io::{self, Write};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use flate2::write::{DeflateEncoder, GzEncoder};
use flate2::{Compression, Crc};
use futures::Stream;
use tokio::sync::Semaphore;

/// A smaller text fits into one packet anyway.
pub(crate) const BYTES_MIN: usize = 1_400;
/// Level 1 gains nothing on hexadecimal and Base64 texts. Higher levels cost much more time than they save bytes.
const LEVEL: Compression = Compression::new(2);
/// Thousands of subscriptions can get an event at once, and each encoder takes a thread and 300 KiB.
const ENCODERS_MAX: usize = 16;
/// The header of a gzip file without a name and a time (RFC 1952).
const HEADER: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty last block (RFC 1951).
const LAST_BLOCK: &[u8] = &[3, 0];

pub(crate) fn is_accepted(request: &HeaderMap) -> bool {
    let lists = request.get_all(header::ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let is_refused = weight.split_once('=').is_some_and(|(_, weight)| weight.trim().parse::<f32>() == Ok(0.0));
        name.trim().eq_ignore_ascii_case("gzip") && !is_refused
    })
}

/// Compresses a large text or a stream of events. The `ETag` stays, because it names the version of a document.
pub(crate) async fn answer(response: Response) -> Response {
    let media = response.headers().get(header::CONTENT_TYPE).and_then(|media| media.to_str().ok()).unwrap_or_default();
    let is_events = media == "text/event-stream";
    let is_text = media.contains("json") || media.contains("text");
    let is_large = response.body().size_hint().exact().is_some_and(|len| len >= BYTES_MIN as u64);
    if !(is_events || is_text && is_large) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    head.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    head.headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    head.headers.remove(header::CONTENT_LENGTH);
    if is_events {
        return Response::from_parts(head, Body::from_stream(events(body)));
    }
    let packed = async { compress(axum::body::to_bytes(body, usize::MAX).await.map_err(io::Error::other)?).await };
    let body = match packed.await {
        Ok(packed) => Body::from(packed),
        // This breaks the connection.
        failed => Body::from_stream(futures::stream::iter([failed])),
    };
    Response::from_parts(head, body)
}

pub(crate) async fn compress(text: Bytes) -> io::Result<Bytes> {
    let work = move || {
        let mut encoder = GzEncoder::new(Vec::new(), LEVEL);
        encoder.write_all(&text)?;
        encoder.finish().map(Bytes::from)
    };
    on_other_thread(work).await
}

/// The caller's thread serves many connections, and must not block.
async fn on_other_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    static ENCODERS: Semaphore = Semaphore::const_new(ENCODERS_MAX);
    let permit = ENCODERS.acquire().await;
    let running = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    running.await?
}

/// Compresses each event alone. So the client can read it at once, and an idle watch keeps no encoder.
fn events(body: Body) -> impl Stream<Item = io::Result<Bytes>> + Send {
    async_stream::try_stream! {
        yield Bytes::from_static(HEADER);
        let mut sum = Crc::new();
        for await event in body.into_data_stream() {
            let event = event.map_err(io::Error::other)?;
            sum.update(&event);
            let blocks = blocks(event.clone()).await?;
            yield Bytes::from_owner(Packed { blocks, _event: event });
        }
        yield Bytes::from([LAST_BLOCK, &sum.sum().to_le_bytes(), &sum.amount().to_le_bytes()].concat());
    }
}

async fn blocks(event: Bytes) -> io::Result<Vec<u8>> {
    if event.len() < BYTES_MIN {
        // A stored block (RFC 1951, section 3.2.4).
        let len = event.len() as u16;
        return Ok([&[0][..], &len.to_le_bytes(), &(!len).to_le_bytes(), &event[..]].concat());
    }
    let work = move || {
        let mut encoder = DeflateEncoder::new(Vec::new(), LEVEL);
        encoder.write_all(&event)?;
        encoder.flush_finish()
    };
    on_other_thread(work).await
}

struct Packed {
    blocks: Vec<u8>,
    /// It holds the event's share of the memory budget until the client has read the blocks.
    _event: Bytes,
}

impl AsRef<[u8]> for Packed {
    fn as_ref(&self) -> &[u8] {
        &self.blocks
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;

    #[test]
    fn a_weight_of_zero_refuses_gzip() {
        for (list, expected) in [("br, GZIP", true), ("gzip;q=0.5", true), ("gzip; q=0.0", false), ("br", false)] {
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(list))]);
            assert_eq!(is_accepted(&headers), expected, "{list}");
        }
    }

    #[tokio::test]
    async fn small_and_large_events_form_one_gzip_file() {
        let texts = ["small".to_owned(), "large".repeat(9_000), "last".to_owned()];
        let body = Body::from_stream(futures::stream::iter(texts.clone().map(io::Result::Ok)));
        let file = events(body).try_collect::<Vec<_>>().await.unwrap().concat();
        assert_eq!(io::read_to_string(flate2::read::GzDecoder::new(&file[..])).unwrap(), texts.concat());
        assert!(file.len() < 1_000);
    }
}
