//! A key that expires soon, and transactions across ranges that try to keep it.
//!
//! Each `SET` writes a new number. A number that was seen to be gone must never be read again. So a reader must not find
//! the key expired while a transaction that has found it alive may still commit.

use super::transactions::words;
use crate::world::random::log_uniform;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_router_redis::reply;

/// The key, and what is known of it. Moments are positions in the history.
pub struct Lease {
    /// The key.
    pub name: Bytes,
    /// For each number, when its `SET` was acknowledged.
    set_at: Vec<u64>,
    /// When the latest `GET` began that has found nothing.
    gone_at: u64,
}

/// A command about the key that waits for its reply.
#[derive(Clone, Debug)]
pub enum Asked {
    /// The `SET` of this number.
    Set(usize),
    /// A transaction with `PERSIST`.
    Keep,
    /// A `GET`.
    Get {
        /// When it began.
        began: u64,
        /// Numbers that were set before this moment were known to be gone then.
        gone_at: u64,
    },
}

impl Lease {
    /// A key that nobody has set.
    pub fn new(name: Bytes) -> Lease {
        Lease {
            name,
            set_at: Vec::new(),
            gone_at: 0,
        }
    }

    /// Draws a command, or the commands of a transaction that also counts in `other`.
    pub fn draw(
        &mut self,
        rng: &mut SmallRng,
        began: u64,
        other: &Bytes,
    ) -> (Asked, Vec<Vec<Bytes>>) {
        let about = |verb: &'static str| vec![verb.into(), self.name.clone()];
        match rng.random_range(0..4) {
            0 => {
                let (number, life_ms) = (self.set_at.len(), log_uniform(rng, 2, 200));
                let set = [about("SET"), words(&format!("{number} PX {life_ms}"))].concat();
                self.set_at.push(u64::MAX);
                (Asked::Set(number), vec![set])
            }
            1 => {
                let count = vec!["INCRBY".into(), other.clone(), "0".into()];
                (Asked::Keep, vec![about("PERSIST"), count])
            }
            _ => {
                let gone_at = self.gone_at;
                (Asked::Get { began, gone_at }, vec![about("GET")])
            }
        }
    }

    /// Takes in a reply that says that the command was carried out.
    pub fn replied(&mut self, asked: &Asked, reply: &Bytes, at: u64) -> Result<(), String> {
        let nonsense = || format!("{asked:?} is answered {}", reply.escape_ascii());
        match *asked {
            _ if reply.starts_with(b"-") => return Err(nonsense()),
            Asked::Set(number) => self.set_at[number] = at,
            Asked::Keep => {}
            Asked::Get { began, gone_at } => {
                let Some(text) = reply::bulk(reply).ok_or_else(nonsense)? else {
                    self.gone_at = self.gone_at.max(began);
                    return Ok(());
                };
                let number = String::from_utf8_lossy(&text).parse::<usize>().ok();
                let set_at = number.and_then(|number| self.set_at.get(number));
                if *set_at.ok_or_else(nonsense)? < gone_at {
                    return Err(format!("a key that had expired is back, as {text:?}"));
                }
            }
        }
        Ok(())
    }
}
