//! What befalls an archive while the faults last: objects are damaged, a key is dropped, the clocks jump, and the cluster turns out to
//! have another timeline. Two seeds of three have one of these.

use super::outside::{Outside, Shared};
use crate::world::schedule::SEC;
use bytes::Bytes;
use rangekv_backup::Error;
use rangekv_backup::archive::writer::ArchiveWriter;
use rangekv_backup::archive::{Archive, EncryptionKeys};
use rangekv_backup::environment::BackupEnvironment;
use rangekv_model_redis::layout::keys::{Database, record_key};
use rangekv_proto::RangeDescriptor;
use rangekv_proto::backup::checkpoint::Seen;
use std::rc::Rc;

/// The clocks jump by 30 days.
pub(super) const JUMP_MS: u64 = 30 * 86_400_000;

/// A fault that is injected into a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mischief {
    Damage,
    DroppedKey,
    ClockJump,
    Rollback,
}

impl Mischief {
    pub fn of(seed: u64) -> Option<Mischief> {
        let all = [
            Self::Damage,
            Self::DroppedKey,
            Self::ClockJump,
            Self::Rollback,
        ];
        all.get((seed / 3 % 6) as usize).copied()
    }
}

/// A file with a key for each of these letters. `b` is the one that stays.
pub(super) fn keys(letters: &str) -> EncryptionKeys {
    let file = String::from_iter(letters.chars().map(|it| it.to_string().repeat(32) + "\n"));
    EncryptionKeys::parse(file.as_bytes()).expect("they are long enough")
}

/// A key that only the other timeline has written.
pub(super) fn ghost() -> Bytes {
    record_key(Database::new(0), b"ghost")
}

pub(super) async fn run(shared: Shared, mischief: Mischief) {
    let outside = Rc::new(Outside::new(shared.clone(), "another timeline"));
    loop {
        outside.rest(5 * SEC).await;
        if shared.borrow().is_healed {
            shared.borrow_mut().ahead_ms = 0;
            return;
        }
        let dice = outside.random() as usize;
        match mischief {
            // It may lose the race against the log shipper, or find the target down.
            Mischief::Rollback => drop(roll_back(&outside, dice).await),
            Mischief::ClockJump => shared.borrow_mut().ahead_ms ^= JUMP_MS,
            Mischief::DroppedKey => shared.borrow_mut().keys = "ba",
            Mischief::Damage => {
                let objects = &mut shared.borrow_mut().objects;
                // The last two are the marker, and the object by which a log shipper without a node knows the archive.
                let Some(at) = dice.checked_rem(objects.len().saturating_sub(2)) else {
                    continue;
                };
                let (name, bytes) = objects.iter_mut().nth(at).expect("it is counted");
                match dice / 1_000 % 4 {
                    0 => bytes.clear(),
                    1 => bytes.truncate(bytes.len().saturating_sub(64)),
                    2 => *bytes = vec![0; bytes.len()].into(),
                    _ => {
                        let name = name.clone();
                        objects.remove(&name);
                    }
                }
            }
        }
    }
}

/// Leaves the archive as a cluster would have that has since been rolled back: it has a write that this cluster never made, at an index and
/// a term that this cluster has too. That write lies before the last consistent point, or in a page behind it.
async fn roll_back(outside: &Rc<Outside>, dice: usize) -> Result<(), Error> {
    let archive = Rc::new(Archive::new(outside.clone(), keys("b")));
    let (mut writer, checkpoint) =
        ArchiveWriter::open(archive, outside.clone(), 1, "another timeline".into()).await?;
    let mut checkpoint = checkpoint.unwrap_or_default();
    let holds = |range: &_| RangeDescriptor::from(range).contains(&ghost());
    let Some(led) = checkpoint
        .consistent_point
        .iter_mut()
        .find(|it| it.range.as_ref().is_some_and(holds))
    else {
        return Ok(());
    };
    let timeline = dice as u64 | 1;
    if dice.is_multiple_of(2) {
        led.applied
            .iter_mut()
            .chain(&mut led.replayed_from)
            .for_each(|it| it.timeline = timeline);
    } else {
        let range = led
            .range
            .as_ref()
            .map_or(0, |it| RangeDescriptor::from(it).id.0);
        let index = led.applied.unwrap_or_default().index + 1;
        checkpoint.seen.push(Seen {
            range,
            index,
            timeline,
        });
    }
    writer.write(&ghost(), Some(b"undone"));
    writer.store(Some(checkpoint)).await
}
