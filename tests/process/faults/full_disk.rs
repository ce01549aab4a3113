//! A store on a small disk is filled and emptied, alone and in a cluster.

use crate::admin::ask;
use crate::cluster::{Cluster, TIME_BUDGET, until};
use crate::disk::{SmallDisk, own_mounts};
use crate::resp::{Reply, describe};
use crate::writers::Writers;

const DISK_MIB: u64 = 400;
/// What a store keeps free.
const RESERVE_MIB: u64 = 256;
/// What an empty store needs: the segment of the log that it writes to, the next one, and some small files.
const EMPTY_MIB: u64 = 40;

#[test]
fn an_emptied_store_gives_its_space_back_and_takes_writes_again() {
    let mut cluster = Cluster::new(1);
    let path = cluster.root().join("n1");
    let disk = match own_mounts().and_then(|()| SmallDisk::new(&path, DISK_MIB)) {
        Ok(disk) => disk,
        Err(why) => rangekv_testing::skip!("{why}"),
    };
    cluster.start_all();
    cluster.wait_until_serving();
    let mut client = cluster.nodes[0].client();
    let noise: Vec<u8> = std::iter::repeat_with(rand::random).take(500_000).collect();
    let mut keys = (0..).map(|n| format!("k{n}"));
    until("the store refuses writes", || {
        // The store looks at its disk once a second. A quick client would use up the reserve meanwhile.
        let is_low = disk.free_mib() < RESERVE_MIB - 32;
        let value = if is_low { &noise[..1] } else { &noise };
        match client.call(&[b"SET", keys.next().unwrap().as_bytes(), value]) {
            Ok(Reply::Error(why)) if why.contains("disk is almost full") => Ok(()),
            other => Err(describe(&other)),
        }
    });
    let ok = Reply::Simple("OK".into());
    assert_eq!(client.call(&[b"FLUSHALL"]).unwrap(), ok);
    // Another program takes all that an empty store can spare.
    let other = std::fs::File::create(path.join("other")).unwrap();
    let bytes = (DISK_MIB - RESERVE_MIB - EMPTY_MIB) << 20;
    rustix::fs::fallocate(&other, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    until("the reserve is free", || match disk.free_mib() {
        RESERVE_MIB.. => Ok(()),
        free => Err(format!("{free} MiB are free")),
    });
    until("the store takes writes", || {
        match client.call(&[b"SET", b"k", b"v"]) {
            Ok(reply) if reply == ok => Ok(()),
            other => Err(describe(&other)),
        }
    });
    cluster.nodes[0].kill();
    cluster.start_all();
    let mut client = cluster.nodes[0].client();
    until(
        "only the last key is there after a crash",
        || match client.call(&[b"DBSIZE"]) {
            Ok(Reply::Integer(1)) => Ok(()),
            other => Err(describe(&other)),
        },
    );
}

#[test]
fn leaders_leave_a_disk_that_another_program_fills_and_return_when_it_has_space() {
    let mut cluster = Cluster::new(3);
    let path = cluster.root().join("n1");
    let disk = match own_mounts().and_then(|()| SmallDisk::new(&path, 1_000)) {
        Ok(disk) => disk,
        Err(why) => rangekv_testing::skip!("{why}"),
    };
    cluster.start_all();
    cluster.wait_until_serving();
    let wait_until_n1_leads = |wanted: bool| {
        until(&format!("n1 leads: {wanted}"), || {
            let store = &ask(&cluster, &["store", "show", "n1"])?["store"];
            let is_so = store["state"] == "up" && (store["leaders"] != 0) == wanted;
            is_so.then_some(()).ok_or(store.to_string())
        });
    };
    until("a short cooldown", || {
        ask(
            &cluster,
            &["config", "set", "leader-transfer-cooldown", "1s"],
        )
    });
    wait_until_n1_leads(true);
    let other = std::fs::File::create(path.join("other")).unwrap();
    let bytes = (disk.free_mib() - 200) << 20;
    rustix::fs::fallocate(&other, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    wait_until_n1_leads(false);
    // The full store is a follower, and its frontend still serves.
    let writers = Writers::start("beside", 3, &cluster.redis_addresses());
    writers.wait_for(200, TIME_BUDGET);
    other.set_len(0).unwrap();
    wait_until_n1_leads(true);
    writers.finish().verify(&cluster.redis_addresses());
}
