//! The other end of a link, for the tests of its sending ends.

use crate::checksum::FrameChecksumMode;
use crate::frame::Frame;
use crate::link::LinkSender;
use crate::reader::FrameReader;
use crate::socket::Socket;
use std::io::Read;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// See [`opened`]. Dropping it ends the link.
pub struct FarEnd {
    near: Arc<Socket>,
    stream: TcpStream,
    reader: FrameReader,
    over: Arc<AtomicBool>,
    resuming: Option<JoinHandle<()>>,
}

impl FarEnd {
    /// The next frame, or the end.
    pub fn next_frame(&mut self) -> Option<Frame> {
        let mut chunk = [0; 4096];
        loop {
            if let Some(frame) = self.reader.next_frame().unwrap() {
                return Some(frame);
            }
            match self.stream.read(&mut chunk).unwrap() {
                0 => return None,
                count => self.reader.push(&chunk[..count]),
            }
        }
    }

    /// The near end goes.
    pub fn hang_up(&mut self) {
        let _ = self.near.shutdown(Shutdown::Both);
    }
}

impl Drop for FarEnd {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        if let Some(resuming) = self.resuming.take() {
            resuming.join().unwrap();
        }
    }
}

/// Gives a connection to `open`, and resumes `sending` whatever its socket says.
pub fn opened(
    sending: Arc<dyn LinkSender>,
    open: impl FnOnce(Arc<Socket>, FrameChecksumMode) -> u64,
) -> FarEnd {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    near.set_nonblocking(true).unwrap();
    let near = Arc::new(Socket::from(near));
    let session = open(near.clone(), FrameChecksumMode::Checked);
    let over = Arc::new(AtomicBool::new(false));
    let until = over.clone();
    let resuming = std::thread::spawn(move || {
        while !until.load(Ordering::Relaxed) {
            sending.resume(session);
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    FarEnd {
        near,
        stream: listener.accept().unwrap().0,
        reader: FrameReader::default().of_format(FrameChecksumMode::Checked),
        over,
        resuming: Some(resuming),
    }
}
