//! The thread of the switch. It reads frames from the hosts' devices, and delivers each when it is due.
//!
//! The devices are TAPs. Their other ends are in the hosts' namespaces. A device exists while its file descriptor is
//! open. No child process inherits the descriptor, so the devices disappear when this process ends.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use folkmoot_system::users;
use folkmoot_terminal::exit::Error;
use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use tappers::{Interface, Tap};

use crate::driver::switch::{Switch, opens_connection};

/// The maximum time between two checks of the stop flag.
const SLEEP_MAX: Duration = Duration::from_millis(50);
/// The maximum number of frames to read from one device before moving to the next device.
const BURST_FRAMES_MAX: usize = 64;
/// The size of the read buffer. A frame has a header and up to 1,500 bytes of data.
const FRAME_BYTES_MAX: usize = 4 << 10;

/// Makes a device in this process's namespace. Dropping the returned `Tap` removes the device.
pub fn device(name: &str) -> Result<Tap, Error> {
    let failed = |error: std::io::Error| Error::Failed(format!("cannot make the network device {name}: {error}"));
    let mut tap = Interface::new(name).and_then(Tap::new_named).map_err(failed)?;
    tap.set_nonblocking(true).map_err(failed)?;
    Ok(tap)
}

#[derive(Debug)]
pub struct Wire {
    switch: Arc<Mutex<Switch>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Wire {
    /// Starts a thread that forwards frames until the `Wire` is dropped. The index of a device is its port. The
    /// last device is that of the clients.
    pub fn start(devices: Vec<Tap>, switch: Switch) -> Result<Self, Error> {
        let switch = Arc::new(Mutex::new(switch));
        let stop = Arc::new(AtomicBool::new(false));
        let of_thread = switch.clone();
        let stop_of_thread = stop.clone();
        let thread = std::thread::Builder::new().name("switch".into());
        let thread = thread.spawn(move || carry(devices, &of_thread, &stop_of_thread));
        let thread = thread.map_err(|error| Error::Failed(format!("cannot start the switch: {error}")))?;
        Ok(Self { switch, stop, thread: Some(thread) })
    }

    pub fn switch(&self) -> MutexGuard<'_, Switch> {
        self.switch.lock()
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn carry(devices: Vec<Tap>, switch: &Mutex<Switch>, stop: &AtomicBool) {
    let begin = Instant::now();
    let now_us = || begin.elapsed().as_micros() as u64;
    let outside = devices.len() - 1;
    // After its namespace is removed, a device returns only errors. The loop drops such a device.
    let mut devices: BTreeMap<usize, Tap> = devices.into_iter().enumerate().collect();
    let mut buffer = [0; FRAME_BYTES_MAX];
    while !stop.load(Ordering::Relaxed) {
        let due_us = switch.lock().next_due_us();
        let sleep = due_us.map_or(SLEEP_MAX, |due_us| Duration::from_micros(due_us.saturating_sub(now_us())));
        for port in awake(&devices, sleep.min(SLEEP_MAX)) {
            let forward = |frame: &[u8]| {
                if port != outside || !opens_connection(frame) || is_of_this_user(frame) {
                    switch.lock().handle_frame(port, frame, now_us());
                }
            };
            if !read_burst(&devices[&port], &mut buffer, forward) {
                devices.remove(&port);
            }
        }
        loop {
            // Do not hold the lock during the write: the kernel delivers the frame to the receiver during this call.
            let due = switch.lock().take_due(now_us());
            let Some((port, frame)) = due else { break };
            if let Some(device) = devices.get(&port) {
                // A host with a full queue loses the frame, as with a network card.
                let _ = device.send(&frame);
            }
        }
    }
}

/// Returns the ports that have a frame or an error. If there are none, it waits up to `sleep`.
fn awake(devices: &BTreeMap<usize, Tap>, sleep: Duration) -> Vec<usize> {
    let mut fds: Vec<_> = devices.values().map(|device| PollFd::new(device, PollFlags::IN)).collect();
    let timeout = Timespec { tv_sec: 0, tv_nsec: i64::from(sleep.subsec_nanos()) };
    match poll(&mut fds, Some(&timeout)) {
        Ok(_) => devices.keys().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty()).map(|(port, _)| *port).collect(),
        Err(Errno::INTR) => Vec::new(),
        // The kernel is out of memory. Without the pause this thread would spin.
        Err(_) => {
            std::thread::sleep(sleep);
            Vec::new()
        }
    }
}

/// Passes the waiting frames of a device on. Returns `false` if the device is gone.
fn read_burst(device: &Tap, buffer: &mut [u8], forward: impl Fn(&[u8])) -> bool {
    for _ in 0..BURST_FRAMES_MAX {
        match device.recv(buffer) {
            Ok(len) => forward(&buffer[..len]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return true,
            Err(_) => return false,
        }
    }
    true
}

/// True if this first frame of a TCP connection comes from root, or from the user who has run `sudo`. The nodes need no
/// tokens, so the other users of the machine must not reach them.
fn is_of_this_user(frame: &[u8]) -> bool {
    let user = ends_of(frame).and_then(|(from, to)| users::of_dialler(from, to).ok()?);
    let of_sudo = std::env::var("SUDO_UID").ok().and_then(|id| id.parse().ok());
    user.is_some_and(|user| users::is_own_or_root(user) || Some(user) == of_sudo)
}

/// The sender and the receiver of an Ethernet frame with TCP over IPv4.
fn ends_of(frame: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let packet = frame.get(14..)?;
    let segment = packet.get(usize::from(packet.first()? & 0x0f) * 4..)?;
    let end = |ip: usize, port: usize| {
        let ip: [u8; 4] = *packet.get(ip..)?.first_chunk()?;
        Some(SocketAddr::from((ip, u16::from_be_bytes(*segment.get(port..)?.first_chunk()?))))
    };
    end(12, 0).zip(end(16, 2))
}
