//! Runs the product's [`witness`] in each process, as `src/process.rs` and `runtime/` do. Only runs with
//! [`Faults::has_witnesses`](crate::faults::Faults::has_witnesses) have it.
//!
//! Two machines may then have the same store. So a process finds another store by its own address book, and the receiver checks the
//! greeting of the link.

use crate::cluster::{Cluster, trace};
use crate::startup::address;
use crate::world::runtime::Effect;
use crate::world::schedule::MS;
use rand::RngExt;
use rangekv_node::identity::{SeedAddresses, witness};
use rangekv_node::rpc::Peer;
use rangekv_proto::StoreId;

impl Cluster {
    /// Makes a member's process a new run, and asks the other stores whether it may open its store.
    pub(crate) fn ask_witnesses(&mut self, node: usize) -> Result<(), String> {
        let (membership, world) = self.nodes[node].program().handles();
        if let Err(why) = membership.witness.open(&membership, self.rng.random()) {
            return self.exited(node, &why.to_string());
        }
        let (log, recovered) = self.nodes[node].open_log()?;
        let begun = membership
            .witness
            .begin(&membership, log.durable_sequence());
        begun.map_err(|e| e.to_string())?;
        self.nodes[node].program().log = Some((log, recovered));
        world.clone().spawn(async move {
            let contacts = SeedAddresses::default();
            world.emit(
                match witness::confirm_start(&world, &membership, &contacts).await {
                    Ok(()) => Effect::Member,
                    Err(why) => Effect::Exit(why.to_string()),
                },
            );
        });
        Ok(())
    }

    /// Lets an open store keep its marks, and end when it is shut out.
    pub(crate) fn keep_marks(&mut self, node: usize) {
        let process = self.nodes[node].process();
        let (keeping, world) = (
            witness::keep(process.node.clone()),
            process.machine.world.clone(),
        );
        world
            .clone()
            .spawn(async move { world.emit(Effect::Exit(keeping.await.to_string())) });
    }

    /// The machine at which the process of `from` looks for `store`.
    pub(crate) fn destination(&self, from: usize, store: StoreId) -> Option<usize> {
        if !self.faults.has_witnesses {
            return self.node_of(store);
        }
        if self.nodes[from].store == store {
            return Some(from);
        }
        let book = &self.nodes[from].program.as_ref()?.membership.book;
        Some(self.node_at(&book.grpc(store)?))
    }

    /// Whether `to` refuses a link of `from`, which then introduces itself. A link that is cut is not refused, because no greeting arrives.
    pub(crate) fn refuses_link(&mut self, from: usize, to: usize) -> bool {
        if !self.faults.has_witnesses || !self.net.is_open(from, to) {
            return false;
        }
        let (membership, world) = self.nodes[from].program().handles();
        let Some(receiver) = &self.nodes[to].process else {
            return true;
        };
        let me = membership.identity().expect("it is a member");
        let greeting = membership
            .witness
            .sign(me.greeting(self.nodes[to].store, 0));
        if receiver.node.membership.witness.check(&greeting).is_ok() {
            self.counts.links_of_copies += u64::from(self.nodes[from].is_copy);
            return false;
        }
        let now = self.schedule.now();
        let retry_at = self.nodes[from].program().retry_at.entry(to).or_default();
        if *retry_at <= now {
            *retry_at = now + self.rng.random_range(50 * MS..500 * MS);
            trace!(self, "n{to} refuses a link of n{from}");
            self.counts.refused_links += 1;
            world.clone().spawn(async move {
                // The next refusal repeats a call that has failed.
                drop(witness::introduce(&world, &membership, Peer::at(&address(to))).await);
            });
        }
        true
    }
}
