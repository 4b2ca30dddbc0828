//! The work of a guard whose VM is a libvirt domain.
//!
//! The domain starts paused, and the guest runs only once the guard can kill its process. So a start that a slow
//! libvirtd carries out after the end of the lease writes nothing. The deadline never waits for libvirtd.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use folkmoot_contract::boot_clock::{boot_time, sleep_until};
use folkmoot_system::foreign::ForeignProcess;
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::time::sleep;

use super::guard::{KILL_AGAIN, STUCK_AFTER};
use super::libvirt::{ANSWER_TIME, Domain, MarkFile, virsh};
use super::protocol::{Channel, Ending, Order, Report};

/// QEMU may have to allocate all memory of a large guest first.
const START_TIME: Duration = Duration::from_secs(120);
/// But its process appears within this time, unless libvirtd hangs.
const SPAWN_TIME: Duration = Duration::from_secs(30);
/// An operator may restart the domain with `virsh`, which gives it a new process. So the guard keeps the VM on this
/// host for this time after a process has ended unasked.
const RETURN_TIME: Duration = Duration::from_secs(5);
/// A guest that is still booting does not notice its power button, so the guard presses it again after this time.
const PRESS_AGAIN: Duration = Duration::from_secs(10);
/// The guard notices the end of a guest within this time.
const LOOK: Duration = Duration::from_millis(200);
/// The pause after a request that libvirtd did not take.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Runs the domain until it ends or must stop. Returns when its guest certainly does not run. Times are boot times.
pub(super) async fn guard(domain: &Domain, holder: &mut Channel, stop_at: Duration, grace: Duration) -> Ending {
    let mark = match domain.lock_mark().await {
        Ok(mark) => mark,
        Err(error) => return failed(format!("cannot take control of domain `{}`: {error}", domain.name)),
    };
    let must_stop = watch::Sender::new(false);
    let run = Run { domain, mark, qemu: RefCell::new(None), is_starting: Cell::new(false), must_stop };
    let ending = tokio::select! {
        biased;
        () = run.until_kill(holder, stop_at, grace) => Ending::Stopped,
        ending = run.live() => ending.unwrap_or_else(failed),
    };
    // An unanswered start may have left a paused process.
    let unfinished = || domain.process().ok().flatten().filter(|_| run.is_starting.get());
    let Some(qemu) = run.qemu.take().or_else(unfinished) else { return ending };
    let mut stuck_at = Some(boot_time() + STUCK_AFTER);
    while !qemu.has_ended() {
        let _ = qemu.signal(Signal::KILL);
        if stuck_at.take_if(|at| *at <= boot_time()).is_some() {
            holder.send(&Report::Stuck).await;
        }
        sleep(KILL_AGAIN).await;
    }
    ending
}

fn failed(cause: String) -> Ending {
    Ending::Unusable { code: 1, cause }
}

struct Run<'a> {
    domain: &'a Domain,
    mark: MarkFile<'a>,
    /// Set before the guest may run.
    qemu: RefCell<Option<ForeignProcess>>,
    /// True until libvirtd has answered the start.
    is_starting: Cell<bool>,
    /// True once the guest should shut down.
    must_stop: watch::Sender<bool>,
}

impl Run<'_> {
    /// Follows the orders of the holder. Returns when the time for SIGKILL has come.
    async fn until_kill(&self, holder: &mut Channel, mut stop_at: Duration, grace: Duration) {
        loop {
            let order = tokio::select! {
                biased;
                order = holder.receive::<Order>() => order.unwrap_or(Order::Stop),
                () = sleep_until(stop_at) => Order::Stop,
            };
            match order {
                Order::StopAt(at) => stop_at = at,
                Order::ShutDown => _ = self.must_stop.send_replace(true),
                Order::Stop => break,
                Order::Signal(_) => {}
            }
        }
        self.must_stop.send_replace(true);
        sleep_until(boot_time().min(stop_at) + grace).await;
    }

    /// Starts the domain, or takes over one that runs. Returns when its process has ended, or with the reason why the
    /// guest has not started.
    async fn live(&self) -> Result<Ending, String> {
        let is_adopted = self.adopt()?;
        if !is_adopted {
            self.start_paused().await?;
            if *self.must_stop.borrow() {
                return Ok(Ending::Stopped);
            }
        }
        let control = async {
            // A domain that already runs refuses to resume.
            match self.on_domain("resume").await {
                Err(cause) if !is_adopted => return cause,
                _ => self.shut_down_when_asked().await,
            }
            pending().await
        };
        tokio::select! {
            biased;
            ended = self.until_end() => ended.map(|()| Ending::Exited(0)),
            cause = control => Err(cause),
        }
    }

    async fn start_paused(&self) -> Result<(), String> {
        let name = self.domain.name.as_str();
        self.mark.write(None).map_err(|error| self.cannot_control(&error))?;
        self.is_starting.set(true);
        let no_process = async {
            sleep(SPAWN_TIME).await;
            if !matches!(self.domain.process(), Ok(None)) {
                pending::<()>().await;
            }
        };
        let words = ["start", "--paused", "--domain", name];
        tokio::select! {
            started = virsh(&words, START_TIME) => started.map_err(|error| error.to_string())?,
            () = no_process => return Err(format!("libvirtd has started no process in {} s", SPAWN_TIME.as_secs())),
        };
        self.is_starting.set(false);
        match self.adopt() {
            Ok(true) => Ok(()),
            Ok(false) => Err(format!("the process of domain `{name}` has ended at once")),
            Err(cause) => {
                let _ = self.on_domain("destroy").await;
                Err(cause)
            }
        }
    }

    /// Takes control of the domain's process. Returns false if it has none.
    fn adopt(&self) -> Result<bool, String> {
        let adopt = || {
            let Some(qemu) = self.domain.process()? else { return Ok(false) };
            // SIGCONT is harmless, and shows whether a security module would refuse SIGKILL.
            qemu.signal(Signal::CONT)?;
            self.mark.write(Some(&qemu))?;
            self.qemu.replace(Some(qemu));
            Ok(true)
        };
        adopt().map_err(|error| self.cannot_control(&error))
    }

    fn cannot_control(&self, error: &std::io::Error) -> String {
        format!("cannot control the process of domain `{}`: {error}", self.domain.name)
    }

    /// Returns when the domain's process has ended, and no other has followed it.
    async fn until_end(&self) -> Result<(), String> {
        let mut seen_at = boot_time();
        loop {
            sleep(LOOK).await;
            let has_ended = self.qemu.borrow().as_ref().is_none_or(ForeignProcess::has_ended);
            if !has_ended || self.adopt()? {
                seen_at = boot_time();
            } else if *self.must_stop.borrow() || boot_time() >= seen_at + RETURN_TIME {
                return Ok(());
            }
        }
    }

    async fn shut_down_when_asked(&self) {
        let _ = self.must_stop.subscribe().wait_for(|must_stop| *must_stop).await;
        loop {
            let pause = if self.on_domain("shutdown").await.is_ok() { PRESS_AGAIN } else { RETRY_PAUSE };
            sleep(pause).await;
        }
    }

    async fn on_domain(&self, verb: &str) -> Result<(), String> {
        let uuid = self.domain.uuid().await.map_err(|error| error.to_string())?;
        virsh(&[verb, &uuid], ANSWER_TIME).await.map(drop).map_err(|error| error.to_string())
    }
}
