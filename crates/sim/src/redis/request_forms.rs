//! Counts the forms in which nodes send lock calls, so that a test can require its runs to have used each.

use std::collections::BTreeMap;

use lockgate_store::batch_letters_and_lines;

/// The longest sequence of commands that makes a form.
const SEQUENCE_LEN: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestForm {
    WaitingAcquireInBatch,
    AcquireBehindBlockingCall,
    ReleaseInBatch,
    SetNxInBatch,
    PlainSetNx,
    /// A library's release that only `INCR` and `EXISTS` follow.
    BrieflyReadRelease,
}

impl RequestForm {
    pub const ALL: [RequestForm; 6] = [
        RequestForm::WaitingAcquireInBatch,
        RequestForm::AcquireBehindBlockingCall,
        RequestForm::ReleaseInBatch,
        RequestForm::SetNxInBatch,
        RequestForm::PlainSetNx,
        RequestForm::BrieflyReadRelease,
    ];
}

#[derive(Debug, Default)]
pub struct RequestForms {
    pub counts: BTreeMap<RequestForm, u64>,
    /// The names of each connection's latest commands.
    latest: BTreeMap<u64, Vec<&'static str>>,
}

impl RequestForms {
    pub fn record(&mut self, client: u64, argv: &[&[u8]]) {
        let name = match argv {
            [b"SET", _, _, b"NX", ..] => "SET NX",
            [name, ..] => ["EVAL", "INCR", "EXISTS"].into_iter().find(|known| known.as_bytes() == *name).unwrap_or(""),
            [] => "",
        };
        let latest = self.latest.entry(client).or_default();
        latest.push(name);
        latest.drain(..latest.len().saturating_sub(SEQUENCE_LEN));
        let (letters, lines) = batch_letters_and_lines(argv).unwrap_or_default();
        for form in RequestForm::ALL {
            let is_used = match form {
                RequestForm::WaitingAcquireInBatch => lines.windows(2).any(|end| end == b"\x1f\n"),
                RequestForm::AcquireBehindBlockingCall => letters.contains(&b'F'),
                RequestForm::ReleaseInBatch => letters.contains(&b'R') || letters.contains(&b'K'),
                RequestForm::SetNxInBatch => letters.contains(&b'S'),
                RequestForm::PlainSetNx => matches!(latest[..], [.., "SET NX", "INCR"]),
                RequestForm::BrieflyReadRelease => matches!(latest[..], ["EVAL", "INCR", "EXISTS"]),
            };
            *self.counts.entry(form).or_default() += u64::from(is_used);
        }
    }
}
