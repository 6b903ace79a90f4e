//! A minimal HTTP client for webhooks. Requests are infrequent, so each runs blocking on its own thread.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use rustls::StreamOwned;
use tokio::sync::oneshot;

use lockgate_config::UpstreamTlsConfig;
use lockgate_health::webhook::Webhook;
use lockgate_tls::ClientTls;

/// The timeout for connecting, and for each read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the whole request.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of `HTTP/1.1 200`.
const STATUS_PREFIX_BYTES: usize = 12;

/// Posts `body` to `webhook`. The error describes the failure.
pub(super) async fn post(webhook: &Webhook, body: &str) -> Result<(), String> {
    let (request, hint, webhook) = (webhook.request(body), webhook.rejection_hint, webhook.clone());
    let (sender, receiver) = oneshot::channel();
    // Not the runtime's blocking pool, because shutdown would wait for it.
    let thread = std::thread::Builder::new().name("webhook".to_owned());
    thread.spawn(move || drop(sender.send(send_request(&webhook, &request)))).map_err(|error| error.to_string())?;
    let response = tokio::time::timeout(TOTAL_TIMEOUT, receiver).await;
    match response
        .map_err(|_| io::ErrorKind::TimedOut.into())
        .and_then(|receiver| receiver.map_err(io::Error::other)?)
    {
        Ok(200..300) => Ok(()),
        Ok(status) => Err(match hint.filter(|_| matches!(status, 401 | 403)) {
            Some(hint) => format!("it answered {status}; {hint}"),
            None => format!("it answered {status}"),
        }),
        Err(error) => Err(error.to_string()),
    }
}

/// Sends `request` and returns the HTTP status code.
fn send_request(webhook: &Webhook, request: &[u8]) -> io::Result<u16> {
    let stream = connect(webhook)?;
    if !webhook.is_tls {
        return status(stream, request);
    }
    // Uses the system's CA certificates, reloaded for each request.
    let tls: Arc<ClientTls> = ClientTls::load(&UpstreamTlsConfig::default()).map_err(io::Error::other)?;
    let session = tls.new_connection(&webhook.host).map_err(io::Error::other)?;
    status(StreamOwned::new(session, stream), request)
}

fn connect(webhook: &Webhook) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "its host name does not resolve");
    for address in (webhook.host.as_str(), webhook.port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, IO_TIMEOUT) {
            Ok(stream) => {
                stream.set_read_timeout(Some(IO_TIMEOUT))?;
                stream.set_write_timeout(Some(IO_TIMEOUT))?;
                return Ok(stream);
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn status(mut stream: impl Read + Write, request: &[u8]) -> io::Result<u16> {
    stream.write_all(request)?;
    stream.flush()?;
    let mut line = [0; STATUS_PREFIX_BYTES];
    stream.read_exact(&mut line)?;
    let status = std::str::from_utf8(&line).ok().filter(|line| line.starts_with("HTTP/1."));
    status.and_then(|line| line[9..].parse().ok()).ok_or_else(|| io::Error::other("its response is not HTTP"))
}
