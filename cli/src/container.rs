//! Prepares a process that starts in a container or as a service. It goes on as another user than root, and notes its
//! address in a file, where a health check and `rangekv ctl` find it.

use crate::terminal::output;
use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, Uid, chownat, openat};
use rustix::io::Errno;
use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, fchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fmt, io};

/// Names the file that holds the gRPC address of this machine's node: `start` writes it, and
/// commands that are given no address read it. Set by the image and by the systemd unit.
const ADDRESS_FILE: &str = "RANGEKV_ADDRESS_FILE";

/// The file that the systemd unit names. An administrator's shell does not have the unit's variables.
const USUAL_ADDRESS_FILE: &str = "/run/rangekv/address";

/// Marks an address as that of a Redis port.
pub const REDIS_SCHEME: &str = "redis://";

/// Where a store without flags listens.
const DEFAULT_ADDRESS: &str = "127.0.0.1:50051";

/// A user and a group by number: an image needs no list of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnixUser {
    uid: u32,
    gid: u32,
}

impl std::str::FromStr for UnixUser {
    type Err = String;

    /// `UID` or `UID:GID`; the group is the user's number if it is absent.
    fn from_str(text: &str) -> Result<Self, String> {
        let (uid, gid) = text.split_once(':').unwrap_or((text, text));
        match (uid.parse(), gid.parse()) {
            (Ok(uid), Ok(gid)) => Ok(UnixUser { uid, gid }),
            _ => Err("expected UID or UID:GID as numbers, for example 65532:65532".into()),
        }
    }
}

impl fmt::Display for UnixUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.uid, self.gid)
    }
}

/// Gives the directories for data and for backups to `user` and goes on as that user, if this process is root's:
/// begins anew, in the same process and with the same arguments. Returns where there is nothing
/// to do.
///
/// Errors: the directory can't be given away, or holds what is not ours.
pub fn become_user(user: UnixUser, data_dir: &Path, backups: Option<&Path>) -> Result<(), String> {
    if !rustix::process::geteuid().is_root() || user.uid == 0 {
        return Ok(());
    }
    give(data_dir, user, &["LOCK", "IDENTITY"]).map_err(|error| {
        let path = data_dir.display();
        format!(
            "{path} can't be given to uid {} ({error}): run `chown -R {user} {path}` on the \
             machine that holds it, or start the container with --user and the uid that owns it",
            user.uid
        )
    })?;
    // A backup that fails must not stop the store. The user may also have the right to write without being the owner.
    if let Some(dir) = backups.filter(|dir| is_provided(dir))
        && let Err(error) = give(dir, user, &[])
    {
        let path = dir.display();
        output::note(format_args!(
            "rangekv: {path} is not given to uid {} ({error}): if backups fail, run \
                 `chown -R {user} {path}` on the machine that holds it",
            user.uid
        ));
    }
    continue_as(user)
}

/// Goes on as the user of `RANGEKV_USER`, if the image names one. No directory is given to that user.
pub fn become_user_of_image() -> Result<(), String> {
    match std::env::var("RANGEKV_USER") {
        Ok(user) if !user.is_empty() => continue_as(
            user.parse()
                .map_err(|why| format!("RANGEKV_USER '{user}': {why}"))?,
        ),
        _ => Ok(()),
    }
}

/// Begins anew as `user`, in the same process and with the same arguments. Returns at once unless this process is root's.
pub fn continue_as(user: UnixUser) -> Result<(), String> {
    if !rustix::process::geteuid().is_root() || user.uid == 0 {
        return Ok(());
    }
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "rangekv".into());
    // Of root's supplementary groups the standard library lets none pass on.
    let error = Command::new("/proc/self/exe")
        .arg0(name)
        .args(arguments)
        .uid(user.uid)
        .gid(user.gid)
        .exec();
    Err(format!(
        "can't go on as uid {} ({error}): start the container with --user {user}",
        user.uid
    ))
}

/// Gives the files that root has made in a store's data directory to the directory's owner, who must be able to write them.
pub fn give_back(data_dir: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() || !data_dir.join("IDENTITY").exists() {
        return Ok(());
    }
    let data_dir = File::open(data_dir)?;
    let owner = data_dir.metadata()?;
    let (uid, gid) = (owner.uid(), owner.gid());
    if uid == 0 {
        return Ok(());
    }
    give_all(&data_dir, UnixUser { uid, gid })
}

/// Whether `dir` exists, or would be made on another file system than that of `/`. Otherwise its volume was forgotten, and a backup
/// would vanish with the container.
fn is_provided(dir: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|it| it.dev());
    let nearest = dir.ancestors().find_map(device);
    dir.exists() || nearest.is_some() && nearest != device(Path::new("/"))
}

/// Makes the directory if need be, and `user` the owner of it and of all that it holds. It must be empty, or hold one of `own_files`.
fn give(dir: &Path, user: UnixUser, own_files: &[&str]) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    if fs::metadata(dir)?.uid() == user.uid {
        return Ok(());
    }
    // A wrong path shall not cost another program its files.
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
    let names = names.collect::<io::Result<Vec<_>>>()?;
    let is_ours = own_files.iter().any(|own| names.iter().any(|it| it == own));
    if let Some(foreign) = names.iter().rfind(|it| !is_ours && *it != "lost+found") {
        return Err(io::Error::other(format!(
            "it holds {foreign:?}, so it may belong to another program"
        )));
    }
    give_all(&File::open(dir)?, user)
}

/// Follows no link below `dir`, even if the user makes one meanwhile: each name is looked up in a directory that is already open.
/// The directory itself comes last: if this is interrupted, the next start begins again.
fn give_all(dir: &File, user: UnixUser) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if [c".", c"..", c"lost+found"].contains(&name) {
            continue;
        }
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match openat(dir, name, flags, Mode::empty()) {
            Ok(inner) => give_all(&inner.into(), user)?,
            Err(Errno::NOTDIR | Errno::LOOP) => {
                chownat(dir, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    fchown(dir, Some(user.uid), Some(user.gid))
}

/// Notes where this node's gRPC port is, and on a second line the directory of `--secure`, if the image asks for it.
pub fn note_address(bind: &str, secure: Option<&Path>) {
    let Some(file) = address_file() else { return };
    let note = secure.map_or(bind.to_owned(), |dir| {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        format!("{bind}\n{}", dir.display())
    });
    // As another user, this process comes here for the second time.
    if fs::read(&file).is_ok_and(|noted| noted == note.as_bytes()) {
        return;
    }
    // A read-only container has nowhere to note it: its health check has to name the address.
    if let Err(error) = fs::write(&file, &note) {
        output::note(format_args!(
            "rangekv: {} can't be written ({error}): a health check has to name the address, as \
             in `probe {}`",
            file.display(),
            address_of(bind)
        ));
    }
}

/// Notes the Redis port of a throwaway node, which has no gRPC port.
pub fn note_redis_address(bind: &str) {
    note_address(&format!("{REDIS_SCHEME}{}", address_of(bind)), None);
}

/// As [`local_node`], for a health check: it fails if the container's node has noted nothing.
pub fn noted_address() -> Result<(String, Option<PathBuf>), String> {
    let Some(file) = address_file() else {
        return Ok(local_node());
    };
    let failed = |error| {
        format!(
            "no address is given, and none in {}: {error}",
            file.display()
        )
    };
    let (bind, secure) = read_note(&file).map_err(failed)?;
    Ok((address_of(&bind), secure))
}

/// What [`note_address`] noted on this machine. Without a readable note, the address of a store without flags.
pub fn local_node() -> (String, Option<PathBuf>) {
    let (bind, secure) = noted_bind();
    (address_of(&bind), secure)
}

/// Where this machine reaches a port that is bound to `bind`.
fn address_of(bind: &str) -> String {
    match bind.rsplit_once(':') {
        Some(("0.0.0.0", port)) => format!("127.0.0.1:{port}"),
        Some(("[::]", port)) => format!("[::1]:{port}"),
        _ => bind.to_owned(),
    }
}

fn noted_bind() -> (String, Option<PathBuf>) {
    let file = address_file().unwrap_or_else(|| USUAL_ADDRESS_FILE.into());
    read_note(&file).unwrap_or_else(|_| (DEFAULT_ADDRESS.into(), None))
}

/// Fails if a demo may be running beside the systemd unit's node. Commands for the one must never reach the other.
pub fn check_only_local_node() -> anyhow::Result<()> {
    let (noted, _) = noted_bind();
    anyhow::ensure!(
        address_file().is_some() || !is_another_store(DEFAULT_ADDRESS, &noted),
        "this machine's node is at {noted}, and something else listens at {DEFAULT_ADDRESS}: choose one with --endpoints"
    );
    Ok(())
}

/// Whether something listens at `loopback` that is not the node that is bound to `noted`.
fn is_another_store(loopback: &str, noted: &str) -> bool {
    let same = ["127.0.0.1", "0.0.0.0", "[::]", "localhost"]
        .map(|host| loopback.replace("127.0.0.1", host));
    same.iter().all(|it| it != noted) && TcpStream::connect(loopback).is_ok()
}

fn read_note(file: &Path) -> io::Result<(String, Option<PathBuf>)> {
    let note = fs::read_to_string(file)?;
    Ok(match note.split_once('\n') {
        Some((address, secure)) => (address.to_owned(), Some(secure.into())),
        None => (note, None),
    })
}

fn address_file() -> Option<PathBuf> {
    let file = std::env::var_os(ADDRESS_FILE)?;
    (!file.is_empty()).then(|| file.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users() {
        for (text, expected) in [
            ("65532", Some((65532, 65532))),
            ("1000:100", Some((1000, 100))),
            ("root", None),
            ("1000:", None),
            ("-1", None),
            ("", None),
        ] {
            let user = text
                .parse::<UnixUser>()
                .ok()
                .map(|user| (user.uid, user.gid));
            assert_eq!(user, expected, "{text:?}");
        }
    }

    #[test]
    fn a_directory_of_others_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("letters"), "").unwrap();
        let other = rustix::process::geteuid().as_raw() + 1;
        let user = UnixUser {
            uid: other,
            gid: other,
        };
        let error = give(dir.path(), user, &["LOCK"]).unwrap_err();
        assert!(error.to_string().contains("letters"), "{error}");
    }

    #[test]
    fn a_directory_for_backups_is_made_only_on_a_volume() {
        assert!(is_provided(Path::new("/etc")));
        assert!(is_provided(Path::new("/dev/backups/kv")));
        assert!(!is_provided(Path::new("/etc/no-such-volume/kv")));
        assert!(!is_provided(Path::new("/no-such-volume/kv")));
    }

    #[test]
    fn only_the_link_that_names_a_directory_is_followed() {
        if !rustix::process::geteuid().is_root() {
            rangekv_testing::skip!("needs root, to give files away");
        }
        let top = tempfile::tempdir().unwrap();
        let at = |name: &str| top.path().join(name);
        for dir in ["data/log", "other"] {
            fs::create_dir_all(at(dir)).unwrap();
        }
        for file in ["data/LOCK", "data/log/1", "other/secret"] {
            fs::write(at(file), "").unwrap();
        }
        for (link, to) in [("name", "data"), ("data/out", "other")] {
            std::os::unix::fs::symlink(at(to), at(link)).unwrap();
        }
        give(&at("name"), UnixUser { uid: 7, gid: 7 }, &["LOCK"]).unwrap();
        let names = ["data", "data/log", "data/log/1", "other", "other/secret"];
        let owners = names.map(|name| fs::metadata(at(name)).unwrap().uid());
        assert_eq!(owners, [7, 7, 7, 0, 0]);
    }

    #[test]
    fn only_a_wildcard_is_reached_by_loopback() {
        let reached = ["0.0.0.0:1", "[::]:1", "10.0.0.0:1"].map(address_of);
        assert_eq!(reached, ["127.0.0.1:1", "[::1]:1", "10.0.0.0:1"]);
    }

    #[test]
    fn a_demo_is_told_from_the_store_of_the_unit() {
        let demo = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = demo.local_addr().unwrap().to_string();
        assert!(is_another_store(&address, "10.0.0.11:50051"));
        for (host, is_another) in [
            ("127.0.0.1", false),
            ("0.0.0.0", false),
            ("[::]", false),
            ("[::1]", true),
        ] {
            let noted = address.replace("127.0.0.1", host);
            assert_eq!(is_another_store(&address, &noted), is_another, "{noted}");
        }
        assert!(!is_another_store("127.0.0.1:0", "10.0.0.11:50051"));
    }
}
