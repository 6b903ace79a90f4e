//! Stores what was detected in the hash `lockgate:detected`, so that it outlives the nodes.
//!
//! | Field | Value |
//! |---|---|
//! | `family:<db>:<glob>` | when a lock of the family was last taken, in Unix seconds |
//! | `script:<sha1>` | the index of the token in `ARGV`, and the kind and number of the lease |

use lockgate_core::decimal::parse_decimal;
use lockgate_core::detect::{FamilyChanges, StoredFamily};
use lockgate_core::fair::{LockScriptShape, ScriptDigest};
use lockgate_resp::commands::lock_scripts::parse_sha1;
use lockgate_upstream::call::Caller;

use crate::companion::DETECTED_KEY;
use crate::error::Result;
use crate::plain::call;
use crate::reply::Reply;

const FAMILY_FIELD_PREFIX: &[u8] = b"family:";
const SCRIPT_FIELD_PREFIX: &[u8] = b"script:";

pub type LockScripts = Vec<(ScriptDigest, LockScriptShape)>;

/// Reads the families and the lock scripts. Fields that cannot be parsed count as absent. `caller` must be in the database of the URL.
pub async fn read_detected(caller: &impl Caller) -> Result<(Vec<StoredFamily>, LockScripts)> {
    let (mut families, mut scripts) = (Vec::new(), Vec::new());
    for pair in call(caller, &[b"HGETALL", DETECTED_KEY]).await?.as_array()?.chunks(2) {
        if let [Reply::Text(field), Reply::Text(value)] = pair {
            families.extend(parse_family(field, value));
            scripts.extend(parse_script(field, value));
        }
    }
    Ok((families, scripts))
}

pub async fn write_detected(caller: &impl Caller, families: &FamilyChanges, scripts: &LockScripts) -> Result<()> {
    let families_written =
        families.written.iter().map(|family| [family_field(family), family.used_at_s.to_string().into()]);
    let scripts_written = scripts.iter().map(|(digest, shape)| {
        let sha1 = digest.map(|byte| format!("{byte:02x}")).concat();
        [[SCRIPT_FIELD_PREFIX, sha1.as_bytes()].concat(), shape.to_words().join(&b' ')]
    });
    let written: Vec<Vec<u8>> = families_written.chain(scripts_written).flatten().collect();
    let deleted: Vec<Vec<u8>> = families.deleted.iter().map(family_field).collect();
    for (name, args) in [(b"HDEL", deleted), (b"HSET", written)].into_iter().filter(|(_, args)| !args.is_empty()) {
        let command: Vec<&[u8]> = [&name[..], DETECTED_KEY].into_iter().chain(args.iter().map(Vec::as_slice)).collect();
        call(caller, &command).await?;
    }
    Ok(())
}

fn family_field(family: &StoredFamily) -> Vec<u8> {
    [FAMILY_FIELD_PREFIX, family.db.to_string().as_bytes(), b":", &family.glob].concat()
}

fn parse_family(field: &[u8], value: &[u8]) -> Option<StoredFamily> {
    let mut parts = field.strip_prefix(FAMILY_FIELD_PREFIX)?.splitn(2, |byte| *byte == b':');
    let db = parse_decimal(parts.next()?)?.try_into().ok()?;
    Some(StoredFamily { db, glob: parts.next()?.to_vec(), used_at_s: parse_decimal(value)? })
}

fn parse_script(field: &[u8], value: &[u8]) -> Option<(ScriptDigest, LockScriptShape)> {
    let words: Vec<&[u8]> = value.split(|byte| *byte == b' ').collect();
    parse_sha1(field.strip_prefix(SCRIPT_FIELD_PREFIX)?).zip(LockScriptShape::from_words(&words))
}
