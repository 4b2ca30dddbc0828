//! A WebSocket client with small buffers. Unlike the real client, it never reconnects, so no failure stays hidden.

use folkmoot_contract::{ClientFrame, ServerFrame, Subscribe, SubscriptionEvent};
use futures::{SinkExt, StreamExt};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use super::Measured;

pub struct Peer(pub WebSocketStream<TcpStream>);

impl Peer {
    /// `api` is a URL with `http://`.
    pub async fn connect(api: &str, origin: Option<&str>) -> Measured<Self> {
        let address = api.trim_start_matches("http://");
        let mut request = format!("ws://{address}/v1/ws").into_client_request()?;
        if let Some(origin) = origin {
            request.headers_mut().insert("origin", origin.parse()?);
        }
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let config = WebSocketConfig::default().read_buffer_size(4 << 10);
        Ok(Self(client_async_with_config(request, stream, Some(config)).await?.0))
    }

    /// Connects, subscribes to the documents under `prefix`, and reads their state.
    pub async fn synced(api: &str, prefix: &str) -> Measured<Self> {
        let mut peer = Self::connect(api, None).await?;
        peer.subscribe(prefix).await?;
        while !matches!(peer.event().await?, SubscriptionEvent::Synced { .. }) {}
        Ok(peer)
    }

    /// The prefix is also the name of the subscription.
    pub async fn subscribe(&mut self, prefix: &str) -> Measured<()> {
        let (sub, kind, prefix) = (prefix.to_owned(), "docs".to_owned(), Some(prefix.to_owned()));
        self.send(&ClientFrame::Subscribe(Box::new(Subscribe { sub, kind, prefix, ..Subscribe::default() }))).await
    }

    pub async fn send(&mut self, frame: &ClientFrame) -> Measured<()> {
        Ok(self.0.send(Message::text(serde_json::to_string(frame)?)).await?)
    }

    /// Returns the next event, and acknowledges it.
    pub async fn event(&mut self) -> Measured<SubscriptionEvent> {
        loop {
            let Message::Text(text) = self.0.next().await.ok_or("the node closed a WebSocket")?? else { continue };
            match serde_json::from_str(&text)? {
                ServerFrame::Event { seq, event, .. } => {
                    self.send(&ClientFrame::Ack { seq }).await?;
                    return Ok(*event);
                }
                ServerFrame::Error { problem, .. } => return Err(problem["detail"].to_string().into()),
                _ => {}
            }
        }
    }
}
