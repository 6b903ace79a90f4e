//! Fuzz targets for the wire protocols: a stream must parse the same way however it is split into reads.

use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::inline;
use lockgate_resp::protocol::proxy_header::{self, ProxyHeaderParse};
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_resp::protocol::request::{RequestFrame, RequestLimits, RequestScanner};

/// Splits the input into a chunk size, taken from the first byte, and the stream.
fn split_chunk_len(data: &[u8]) -> Option<(usize, &[u8])> {
    let (first, rest) = data.split_first()?;
    Some((usize::from(*first) + 1, rest))
}

/// Returns all request frames of a stream with their offsets, and whether scanning ended with an error.
fn frames(stream: &[u8], chunk_len: usize, is_unauthenticated: bool) -> (Vec<(usize, RequestFrame)>, bool) {
    let limits = RequestLimits { args_max: 1 << 20, bulk_max_bytes: 512 << 20, is_unauthenticated };
    let mut scanner = RequestScanner::new();
    let mut found = Vec::new();
    let mut from = 0;
    let mut received = 0;
    while received < stream.len() {
        received = (received + chunk_len).min(stream.len());
        loop {
            match scanner.scan_command(&stream[from..received], &limits) {
                Ok(Some(frame)) => {
                    let offset = from;
                    from += frame.len;
                    found.push((offset, frame));
                }
                Ok(None) => break,
                Err(_) => return (found, true),
            }
        }
    }
    (found, false)
}

/// Checks the request scanner.
pub fn requests(data: &[u8]) {
    let Some((chunk_len, stream)) = split_chunk_len(data) else { return };
    for unauthenticated in [false, true] {
        let whole = frames(stream, stream.len().max(1), unauthenticated);
        assert_eq!(frames(stream, chunk_len, unauthenticated), whole, "in pieces of {chunk_len}");
        for (from, frame) in &whole.0 {
            let bytes = &stream[*from..from + frame.len];
            let name = &bytes[frame.name_range.clone()];
            if frame.is_multibulk {
                let words: Vec<&[u8]> = args(bytes).collect();
                assert_eq!(words.len(), frame.arg_count as usize, "as many words as were announced");
                assert_eq!(words.first().copied().unwrap_or_default(), name);
            } else if let Ok(words) = inline::split_inline_command(bytes) {
                assert_eq!(words.is_empty(), frame.arg_count == 0);
                assert!(name.is_empty() || *name == words[0][..]);
            }
        }
    }
}

/// Returns the end offsets of all replies, and whether scanning ended with an error.
fn reply_ends(stream: &[u8], chunk_len: usize) -> (Vec<usize>, bool) {
    let mut scanner = ReplyScanner::new();
    let mut ends = Vec::new();
    let mut at = 0;
    while at < stream.len() {
        let until = (at + chunk_len).min(stream.len());
        while at < until {
            match scanner.next(&stream[at..until]) {
                Ok((len, head)) => {
                    at += len;
                    ends.extend(head.map(|_| at));
                }
                Err(_) => return (ends, true),
            }
        }
    }
    (ends, false)
}

/// Checks the reply scanner and the decoders.
pub fn replies(data: &[u8]) {
    let Some((chunk_len, stream)) = split_chunk_len(data) else { return };
    let whole = reply_ends(stream, stream.len().max(1));
    assert_eq!(reply_ends(stream, chunk_len), whole, "in pieces of {chunk_len}");
    let mut from = 0;
    for end in whole.0 {
        let _ = frame::decode(&stream[from..end]);
        let _ = lockgate_acl::Catalog::from_command_reply(&stream[from..end]);
        from = end;
    }
}

/// Checks the parser of PROXY protocol headers.
pub fn proxy_header(data: &[u8]) {
    let mut received = 0;
    loop {
        match proxy_header::parse_proxy_header(&data[..received]) {
            Ok(ProxyHeaderParse::Incomplete(more)) => {
                assert!(more > 0, "it is not whole, and wants nothing");
                if received + more > data.len() {
                    return;
                }
                received += more;
            }
            Ok(ProxyHeaderParse::Complete(_)) => {
                assert!(data[0] == b'\r' || data[..received].ends_with(b"\r\n"), "it took what belongs to the client");
                return;
            }
            Err(_) => return,
        }
    }
}
