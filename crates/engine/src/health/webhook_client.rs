//! Sends requests to a configured URL, such as a webhook, over a new HTTP/1.1 connection for each. No redirect is followed.

use std::io;
use std::net::ToSocketAddrs;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::Body;
use hyper::header;
use hyper_util::rt::TokioIo;
use lockgate_config::UpstreamTlsConfig;
use lockgate_health::webhook::Webhook;
use lockgate_tls::{ClientTls, TlsSession};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The timeout for connecting, for the TLS handshake and for the response.
const WEBHOOK_IO_TIMEOUT: Duration = Duration::from_secs(5);
const WEBHOOK_TOTAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of `HTTP/1.1 200`.
const HTTP_STATUS_PREFIX_BYTES: usize = 12;
/// The OS error code that is logged when a webhook times out. A socket read timeout gives the same code.
const EAGAIN: i32 = if cfg!(target_os = "linux") { 11 } else { 35 };

/// Posts `body` to `webhook`. The error describes the failure.
pub async fn post_to_webhook(webhook: &Webhook, body: &str) -> Result<(), String> {
    let status = timeout(WEBHOOK_TOTAL_TIMEOUT, send_webhook_request(webhook, body)).await.map_err(|_| "timed out")?;
    match status.map_err(|error| error.to_string())? {
        200..300 => Ok(()),
        status => Err(match webhook.auth_failure_hint.filter(|_| matches!(status, 401 | 403)) {
            Some(hint) => format!("it answered {status}; {hint}"),
            None => format!("it answered {status}"),
        }),
    }
}

/// Sends `request`, whose path and credentials are the caller's to set, to the server of `url`. Reads up to `body_bytes_max` of the response.
pub async fn exchange_http(
    url: &Webhook,
    request: hyper::Request<String>,
    body_bytes_max: usize,
) -> io::Result<hyper::Response<Vec<u8>>> {
    let transport = TokioIo::new(connect_to_webhook(url).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(transport).await.map_err(io::Error::other)?;
    let mut response = pin!(async {
        let (head, mut body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
        let mut bytes = Vec::new();
        while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            bytes.extend_from_slice(&frame.map_err(io::Error::other)?.into_data().unwrap_or_default());
            if bytes.len() > body_bytes_max {
                return Err(io::Error::other("its response is too large"));
            }
        }
        Ok(hyper::Response::from_parts(head, bytes))
    });
    tokio::select! {
        response = &mut response => response,
        _ = connection => response.await,
    }
}

/// Returns the HTTP status code, even if the rest of the response is malformed or missing.
async fn send_webhook_request(webhook: &Webhook, body: &str) -> io::Result<u16> {
    let request = build_webhook_request(webhook, body).map_err(io::Error::other)?;
    let mut transport = connect_to_webhook(webhook).await?;
    let error = match timeout(WEBHOOK_IO_TIMEOUT, fetch_http_status(&mut transport, request)).await {
        Ok(Ok(status)) => return Ok(status),
        Ok(Err(error)) => match std::error::Error::source(&error).filter(|cause| cause.is::<io::Error>()) {
            Some(cause) => io::Error::other(cause.to_string()),
            None => io::Error::other("failed to fill whole buffer"),
        },
        Err(_) => io::Error::from_raw_os_error(EAGAIN),
    };
    let prefix = transport.response_prefix.get(..HTTP_STATUS_PREFIX_BYTES).ok_or(error)?;
    let prefix = std::str::from_utf8(prefix).ok().filter(|prefix| prefix.starts_with("HTTP/1."));
    prefix.and_then(|prefix| prefix.get(9..)?.parse().ok()).ok_or_else(|| io::Error::other("its response is not HTTP"))
}

async fn fetch_http_status(transport: &mut WebhookStream, request: hyper::Request<String>) -> hyper::Result<u16> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(transport)).await?;
    let mut response = pin!(sender.send_request(request));
    let response = tokio::select! {
        response = &mut response => response,
        _ = connection => response.await,
    };
    Ok(response?.status().as_u16())
}

fn build_webhook_request(webhook: &Webhook, body: &str) -> hyper::http::Result<hyper::Request<String>> {
    // The configuration accepts these characters in a path, but `Uri` does not.
    let escapes = [('<', "%3C"), ('>', "%3E"), ('`', "%60"), ('"', "%22"), ('#', "%23")];
    let path =
        escapes.iter().fold(webhook.path.to_string(), |path, (character, escape)| path.replace(*character, escape));
    let mut request = hyper::Request::post(path)
        .header(header::HOST, &webhook.authority)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::USER_AGENT, concat!("lockgate/", env!("CARGO_PKG_VERSION")));
    if let Some(authorization) = &webhook.authorization {
        request = request.header(header::AUTHORIZATION, &authorization.0);
    }
    request.header(header::CONTENT_LENGTH, body.len()).header(header::CONNECTION, "close").body(body.to_owned())
}

async fn connect_to_webhook(webhook: &Webhook) -> io::Result<WebhookStream> {
    let host = webhook.host.clone();
    let port = webhook.port;
    let is_tls = webhook.is_tls;
    let (sender, receiver) = oneshot::channel();
    // DNS lookup and loading CA certificates block. They get their own thread, because shutdown would wait for `spawn_blocking`.
    std::thread::Builder::new().name("webhook".to_owned()).spawn(move || {
        let tls = is_tls.then(|| ClientTls::load(&UpstreamTlsConfig::default()).map_err(io::Error::other));
        drop(sender.send(((host, port).to_socket_addrs(), tls)));
    })?;
    let (addresses, tls) = receiver.await.map_err(io::Error::other)?;
    let mut stream = Err(io::Error::new(io::ErrorKind::NotFound, "its host name does not resolve"));
    for address in addresses? {
        let connected = timeout(WEBHOOK_IO_TIMEOUT, TcpStream::connect(address)).await;
        stream = connected.unwrap_or_else(|_| Err(io::Error::other("connection timed out")));
        if stream.is_ok() {
            break;
        }
    }
    let (stream, tls) = match (stream?, tls.transpose()?) {
        (stream, None) => (stream, None),
        (stream, Some(tls)) => {
            let handshake = tls.start_handshake(stream, &webhook.host).map_err(io::Error::other)?.complete();
            let (stream, session) =
                timeout(WEBHOOK_IO_TIMEOUT, handshake).await.map_err(|_| io::Error::from_raw_os_error(EAGAIN))??;
            (stream, Some(session))
        }
    };
    Ok(WebhookStream { stream, tls, has_written: false, is_request_sent: false, response_prefix: Vec::new() })
}

/// A TCP or TLS connection for one request.
struct WebhookStream {
    stream: TcpStream,
    tls: Option<TlsSession>,
    has_written: bool,
    /// Nothing is read until the whole request is sent, because hyper would abandon it for a server that answers early.
    is_request_sent: bool,
    response_prefix: Vec<u8>,
}

impl AsyncRead for WebhookStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let WebhookStream { stream, tls, is_request_sent: true, response_prefix, .. } = self.get_mut() else {
            return Poll::Pending;
        };
        match tls {
            Some(tls) => {
                ready!(tls.poll_read(stream, cx, out.initialize_unfilled())).map(|count| out.advance(count))?
            }
            None => ready!(Pin::new(stream).poll_read(cx, out))?,
        }
        response_prefix.extend(out.filled().iter().take(HTTP_STATUS_PREFIX_BYTES - response_prefix.len()));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WebhookStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let WebhookStream { stream, tls, has_written, .. } = self.get_mut();
        *has_written = true;
        loop {
            ready!(stream.poll_write_ready(cx))?;
            match tls.as_ref().map_or_else(|| stream.try_write(bytes), |tls| tls.try_write(stream, bytes)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_written && !std::mem::replace(&mut self.is_request_sent, true) {
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpListener};

    use super::*;

    /// Posts to a server that sends `response` before it reads the request.
    async fn post_to_server(response: &'static str) -> Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let webhook = Webhook::parse(&format!("http://{}/hook", listener.local_addr().unwrap())).unwrap();
        let server = std::thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            let mut request = String::new();
            stream.write_all(response.as_bytes()).unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
            stream.read_to_string(&mut request).unwrap();
            request
        });
        let result = post_to_webhook(&webhook, "[1]").await;
        assert!(server.join().unwrap().ends_with("\r\n\r\n[1]"), "the whole request is sent");
        result
    }

    #[tokio::test]
    async fn the_status_code_decides_however_the_response_goes_on() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", Ok(())),
            ("HTTP/1.0 204", Ok(())),
            ("HTTP/1.1 200 OK\r\nnot a header\r\n\r\n", Ok(())),
            ("HTTP/1.1 500 Oops\r\n", Err("it answered 500")),
            ("-ERR unknown command\r\n", Err("its response is not HTTP")),
            ("HTTP/1.1", Err("failed to fill whole buffer")),
            ("", Err("failed to fill whole buffer")),
        ] {
            assert_eq!(post_to_server(response).await, expected.map_err(String::from), "{response:?}");
        }
    }
}
