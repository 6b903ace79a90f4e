//! Posts JSON to a webhook, over a new HTTP/1.1 connection for each request.

use std::future::Future;
use std::io;
use std::net::ToSocketAddrs;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::client::conn::http1;
use hyper::header;
use hyper::rt::ReadBufCursor;
use hyper_util::rt::TokioIo;
use lockgate_config::UpstreamTlsConfig;
use lockgate_health::webhook::Webhook;
use lockgate_tls::ClientTls;
use lockgate_tls::TlsSession;
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// The timeout for connecting, for the TLS handshake and for the response.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the whole request.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Posts `body` to `webhook`. The error describes the failure.
pub async fn post(webhook: &Webhook, body: &str) -> Result<(), String> {
    match within(TOTAL_TIMEOUT, send_request(webhook, body)).await.map_err(|error| error.to_string())? {
        200..300 => Ok(()),
        status => Err(match webhook.rejection_hint.filter(|_| matches!(status, 401 | 403)) {
            Some(hint) => format!("it answered {status}; {hint}"),
            None => format!("it answered {status}"),
        }),
    }
}

async fn within<T>(timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, work).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Returns the HTTP status code.
async fn send_request(webhook: &Webhook, body: &str) -> io::Result<u16> {
    let request = build_request(webhook, body).map_err(io::Error::other)?;
    let (mut sender, connection) = http1::handshake(connect(webhook).await?).await.map_err(describe)?;
    let mut response =
        std::pin::pin!(within(IO_TIMEOUT, async { sender.send_request(request).await.map_err(describe) }));
    let response = tokio::select! {
        response = &mut response => response,
        _ = connection => response.await,
    };
    Ok(response?.status().as_u16())
}

fn build_request(webhook: &Webhook, body: &str) -> hyper::http::Result<hyper::Request<String>> {
    // The configuration accepts these characters in a path, but `Uri` does not.
    let path = webhook.path.replace('<', "%3C").replace('>', "%3E").replace('`', "%60").replace('"', "%22");
    let mut request = hyper::Request::post(path)
        .header(header::HOST, &webhook.authority)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::USER_AGENT, concat!("lockgate/", env!("CARGO_PKG_VERSION")));
    if let Some(authorization) = &webhook.authorization {
        request = request.header(header::AUTHORIZATION, &authorization.0);
    }
    request.header(header::CONTENT_LENGTH, body.len()).header(header::CONNECTION, "close").body(body.to_owned())
}

fn describe(error: hyper::Error) -> io::Error {
    match std::error::Error::source(&error) {
        _ if error.is_parse() => io::Error::other("its response is not HTTP"),
        Some(cause) => io::Error::other(cause.to_string()),
        None => io::Error::other(error),
    }
}

async fn connect(webhook: &Webhook) -> io::Result<Transport> {
    let (host, port, is_tls) = (webhook.host.clone(), webhook.port, webhook.is_tls);
    let (sender, receiver) = oneshot::channel();
    // Resolving the name and reloading the system's CA certificates block. Shutdown would wait for the runtime's blocking pool.
    std::thread::Builder::new().name("webhook".to_owned()).spawn(move || {
        let tls = is_tls.then(|| ClientTls::load(&UpstreamTlsConfig::default()).map_err(io::Error::other));
        drop(sender.send(((host, port).to_socket_addrs(), tls)));
    })?;
    let (addresses, tls) = receiver.await.map_err(io::Error::other)?;
    let mut stream = Err(io::Error::new(io::ErrorKind::NotFound, "its host name does not resolve"));
    for address in addresses? {
        stream = within(IO_TIMEOUT, TcpStream::connect(address)).await;
        if stream.is_ok() {
            break;
        }
    }
    let stream = stream?;
    let Some(tls) = tls.transpose()? else { return Ok(Transport { stream, tls: None }) };
    let handshake = tls.start_handshake(stream, &webhook.host).map_err(io::Error::other)?;
    let (stream, session) = within(IO_TIMEOUT, handshake.complete()).await?;
    Ok(Transport { stream, tls: Some(session) })
}

/// A TCP or TLS connection for hyper.
struct Transport {
    stream: TcpStream,
    tls: Option<TlsSession>,
}

impl hyper::rt::Read for Transport {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, mut out: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let Transport { stream, tls } = self.get_mut();
        let Some(tls) = tls else { return Pin::new(&mut TokioIo::new(stream)).poll_read(cx, out) };
        let mut buffer = vec![0; out.remaining()];
        tls.poll_read(stream, cx, &mut buffer).map_ok(|count| out.put_slice(&buffer[..count]))
    }
}

impl hyper::rt::Write for Transport {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Transport { stream, tls } = &*self;
        loop {
            std::task::ready!(stream.poll_write_ready(cx))?;
            match tls.as_ref().map_or_else(|| stream.try_write(bytes), |tls| tls.try_write(stream, bytes)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
