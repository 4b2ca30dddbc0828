//! `/v1/vms`: manages virtual machines. A VM runs on one worker at a time.

use std::time::Duration;

use folkmoot_contract::{
    Role, SupervisedVm, Vm, VmCondition, VmDisk, VmFailover, VmFault, VmHeartbeat, VmMigration, VmPage, VmRenewal,
    VmRun, VmRunRequest, VmSnapshot, VmStandbys, VmStopRequest, VmStopped, VmSummary,
};
use folkmoot_core::document::address::ID_BYTES_MAX;
use folkmoot_fleet::vms;
use folkmoot_fleet::vms::{FailoverMode, Heartbeat, Migration, VmCaller, VmError, VmSpec, check_worker};
use folkmoot_node::FencingToken;
use folkmoot_node::{Grant, Receipt};

use super::locks::left_ms;
use super::tasks::note_contact;
use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_QUORUMS, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter};

static CONDITION: Parameter = Parameter::one_of("condition", &VmCondition::NAMES, "Only VMs in this condition.");
static FAULT: Parameter =
    Parameter::one_of("fault", &["stray", "crashing", "down", "none"], "Only VMs with this fault, or with `none`.");
static SEARCH: Parameter = Parameter::text("search", ID_BYTES_MAX, "Only VMs whose id or host contains this text.");

const WRITES: &[&[Kind]] = &[OF_WRITES, &[Kind::NotFound, Kind::BadVm, Kind::Frozen, Kind::DoesNotFit]];
const DECIDES: &[&[Kind]] =
    &[OF_WRITES, OF_QUORUMS, &[Kind::NotFound, Kind::BadVm, Kind::Drained, Kind::Held, Kind::NotHolder, Kind::Frozen]];

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/vms", "listVms", list)
        .needs(Role::Read, Subject::Collection(vms::COLLECTION))
        .description("Lists the VMs, in the order of their ids.")
        .takes(&[&CONDITION, &FAULT, &SEARCH, &AFTER, &LIMIT]);
    api.on("GET /v1/vm-summary", "summarizeVms", summary)
        .needs(Role::Read, Subject::Collection(vms::COLLECTION))
        .description("Counts the VMs by their conditions and faults, and shows the first failing ones.");
    api.on("GET /v1/vms/{id}", "readVm", read)
        .needs(Role::Read, Subject::Item(vms::COLLECTION))
        .description(
            "Shows a VM, its configuration, and the host that a quorum assigned. Also lists each worker that \
             reports the VM as running.",
        )
        .problems(&[Kind::NotFound]);
    api.on("POST /v1/vms/{id}", "createVm", create)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .honours_key()
        .description("Creates a stopped VM.")
        .problems_of(&[OF_WRITES, OF_QUORUMS, &[Kind::BadVm, Kind::PreconditionFailed, Kind::DoesNotFit]]);
    api.on("POST /v1/vms/{id}/run", "runVm", run)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .description(
            "Lets a worker run the VM, for a lease. A quorum decides. If another worker runs it, the request waits \
             for at most `wait_ms`. Start the VM after the answer, and stop it before the lease ends unless you \
             renew it. Pass the token to every system that the VM writes to. That system must reject any token lower \
             than the highest one it has seen.",
        )
        .problems_of(DECIDES)
        .problems(&[Kind::BadCapacity, Kind::NoRoom, Kind::KeptStopped]);
    api.on("PUT /v1/vms/{id}/run", "renewVm", renew)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .urgent()
        .description("Renews the lease of a running VM.")
        .problems_of(DECIDES);
    api.on("DELETE /v1/vms/{id}/run", "stopVm", stop)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .urgent()
        .description(
            "Reports that the worker has stopped the VM, so that another worker can run it. `token` is the one that \
             this worker got, even if another worker runs the VM by now. Without a quorum, `released` is false and \
             the lease runs out by itself. If a supervisor has the lease, a report of anybody else only orders a stop. \
             With manual failover, a report with `supervisor` leaves the VM pinned to this worker.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/vms/{id}/heartbeat", "beatVm", heartbeat)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .urgent()
        .description(
            "Shows a VM to its supervisor or a standby. Adds the worker, or renews its heartbeat. Renews no lease.",
        )
        .problems(&[Kind::NotFound, Kind::BadVm]);
    api.on("GET /v1/vms/{id}/standbys", "listVmStandbys", standbys)
        .needs(Role::Read, Subject::Item(vms::COLLECTION))
        .description("Lists the standbys that are alive and have room for the VM, the one with the most room first.")
        .problems(&[Kind::NotFound]);
    api.on("POST /v1/vms/{id}/stop", "keepVmStopped", keep_stopped)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .description(
            "Orders the supervisor to stop the VM, and lets no worker run it. Does not wait. A quorum decides.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/vms/{id}/start", "startVm", start)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .description("Ends the order to stop, so that a standby starts the VM. Does not wait. A quorum decides.")
        .problems_of(DECIDES);
    api.on("PUT /v1/vms/{id}/failover", "setVmFailover", set_failover)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .description(
            "Chooses `auto` or `manual` failover. A quorum decides. A supervisor follows at its next renewal, and the \
             answer is `becoming_auto` until it has confirmed the end of `manual`.",
        )
        .problems_of(DECIDES);
    api.on("POST /v1/vms/{id}/migrate", "migrateVm", migrate)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .description(
            "Sets the migration target. The target can start the VM after the current host has stopped it. A quorum \
             decides.",
        )
        .problems_of(DECIDES)
        .problems(&[Kind::NoRoom, Kind::KeptStopped]);
    api.on("POST /v1/vms/{id}/disks", "growVmDisk", grow)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .honours_key()
        .description("Adds a disk, or makes one larger. A disk never shrinks.")
        .problems_of(WRITES);
    api.on("POST /v1/vms/{id}/snapshots", "snapshotVm", snapshot)
        .needs(Role::Write, Subject::Item(vms::COLLECTION))
        .honours_key()
        .description(
            "Adds a snapshot, or hides one. A hidden snapshot is not listed, and its name cannot be used again.",
        )
        .problems_of(WRITES);
}

async fn list(req: ApiRequest) -> HandlerResult<VmPage> {
    let condition = req.params.text(&CONDITION);
    let fault = req.params.text(&FAULT);
    let search = req.params.text(&SEARCH).unwrap_or_default();
    let is_wanted = |vm: &Vm| {
        let mut names = [&vm.id].into_iter().chain(&vm.host).chain(&vm.running_on);
        condition.is_none_or(|name| name == vm.condition.name())
            && fault.is_none_or(|name| name == vm.fault.map_or("none", VmFault::name))
            && names.any(|name| name.contains(search))
    };
    Ok(req.node.vms().statuses(is_wanted, req.params.after(), req.params.limit())?.into())
}

async fn summary(req: ApiRequest) -> HandlerResult<VmSummary> {
    Ok(req.node.vms().summary()?)
}

async fn read(req: ApiRequest) -> HandlerResult<Vm> {
    Ok(req.node.vms().get(req.name())?)
}

async fn create(req: ApiRequest, spec: VmSpec) -> HandlerResult<Receipt> {
    Ok(req.node.vms().create(req.name(), &spec).await?)
}

async fn run(req: ApiRequest, request: VmRunRequest) -> HandlerResult<VmRun> {
    let VmRunRequest { worker, lease_ms, wait_ms, supervisor, machine } = request;
    let lease = Duration::from_millis(lease_ms);
    let wait = req.wait(wait_ms).await?;
    let vms = req.node.vms();
    let for_client = vms.clone().for_client(req.remote).for_machine(machine)?;
    let run = for_client.run_as(caller(supervisor), req.name(), &worker, lease, wait).await?;
    let id = req.name().to_owned();
    let token = run.grant.fencing_token();
    // No person reports this stop, so a VM with manual failover must stay with the worker.
    req.undo_if_left(async move { _ = vms.stop_as(VmCaller::Supervisor, &id, &worker, token).await }).await?;
    Ok(granted((run.grant, run.failover)))
}

fn caller(is_supervisor: bool) -> VmCaller {
    if is_supervisor { VmCaller::Supervisor } else { VmCaller::Other }
}

fn granted((grant, failover): (Grant, FailoverMode)) -> VmRun {
    VmRun { token: grant.token, worker: grant.holder, expires_in_ms: left_ms(grant.expires), failover }
}

async fn renew(req: ApiRequest, VmRenewal { token, failover }: VmRenewal) -> HandlerResult<VmRun> {
    req.wait_for_others().await?;
    Ok(granted(req.node.vms().renew_following(req.name(), FencingToken::new(token), failover).await?))
}

async fn set_failover(req: ApiRequest, VmFailover { failover }: VmFailover) -> HandlerResult<VmFailover> {
    req.wait_for_others().await?;
    Ok(VmFailover { failover: req.node.vms().set_failover(req.name(), failover).await? })
}

async fn stop(req: ApiRequest, request: VmStopRequest) -> HandlerResult<VmStopped> {
    let VmStopRequest { worker, token, supervisor, crash } = request;
    req.wait_for_document(|| req.node.vms().get(req.name()).is_ok()).await?;
    // The next worker needs the report of the stop more than the operator needs the count.
    if let Some(cause) = crash
        && let Err(error) = req.node.vms().for_client(req.remote).record_crash(req.name(), &worker, token, &cause).await
    {
        tracing::warn!(vm = req.name(), %error, "cannot count the crash of a VM");
    }
    let stopped = req.node.vms().stop_as(caller(supervisor), req.name(), &worker, FencingToken::new(token)).await?;
    let cause = stopped.unreleased.map(|cause| cause.to_string());
    Ok(VmStopped { released: cause.is_none(), cause })
}

async fn heartbeat(req: ApiRequest, request: VmHeartbeat) -> HandlerResult<SupervisedVm> {
    let VmHeartbeat { worker, host, stray, unchecked, machine, paused } = request;
    check_worker(&worker).and(check_worker(&host))?;
    let vm = req.node.vms().get(req.name())?;
    let vms = req.node.vms().for_client(req.remote).for_machine(machine)?;
    let heartbeat = Heartbeat { worker: &worker, stray, answers_call: !unchecked, paused };
    match vms.record_heartbeat(&vms.get(req.name())?, heartbeat) {
        Ok(is_called) => {
            note_contact(&req, &worker, Some(&host));
            Ok(SupervisedVm { vm, is_called, namesake: None })
        }
        Err(refusal) => Ok(SupervisedVm { vm, is_called: false, namesake: Some(refusal.to_string()) }),
    }
}

async fn standbys(req: ApiRequest) -> HandlerResult<VmStandbys> {
    Ok(req.node.vms().standbys(req.name())?)
}

async fn keep_stopped(req: ApiRequest) -> HandlerResult<Vm> {
    req.wait_for_others().await?;
    req.node.vms().keep_stopped(req.name(), true).await?;
    read(req).await
}

async fn start(req: ApiRequest) -> HandlerResult<Vm> {
    req.wait_for_others().await?;
    req.node.vms().keep_stopped(req.name(), false).await?;
    read(req).await
}

async fn migrate(req: ApiRequest, VmMigration { token, to }: VmMigration) -> HandlerResult<Migration> {
    req.wait_for_others().await?;
    check_worker(&to)?;
    Ok(req.node.vms().migrate(req.name(), FencingToken::new(token), &to).await?)
}

async fn grow(req: ApiRequest, VmDisk { disk, size_mb }: VmDisk) -> HandlerResult<Receipt> {
    Ok(req.node.vms().grow_disk(req.name(), &disk, size_mb).await?)
}

async fn snapshot(req: ApiRequest, VmSnapshot { name, hidden }: VmSnapshot) -> HandlerResult<Receipt> {
    let vms = req.node.vms();
    Ok(match hidden {
        false => vms.snapshot(req.name(), &name).await?,
        true => vms.hide_snapshot(req.name(), &name).await?,
    })
}

impl From<VmError> for Problem {
    fn from(error: VmError) -> Self {
        let said = error.to_string();
        match error {
            VmError::NotFound(_) => Self::new(Kind::NotFound, format!("{said}: create it with `folkmoot vm create`")),
            VmError::Deleted(_) => Self::new(Kind::NotFound, said),
            VmError::Exists(_) => Self::new(Kind::PreconditionFailed, format!("{said}: take another id")),
            VmError::Runs { worker, token, .. } => {
                let advice = "to wait until it is free or its lease has run out, use `--wait` (`wait_ms`)";
                Self::new(Kind::Held, format!("{said}; {advice}")).with("holder", worker).with("token", token)
            }
            VmError::Manual { worker, token, .. } => {
                Self::new(Kind::Held, said).with("holder", worker).with("token", token)
            }
            VmError::Pinned { worker, .. }
            | VmError::Namesake { worker, .. }
            | VmError::OtherHardware { worker, .. }
            | VmError::Stray { worker, .. } => Self::new(Kind::Held, said).with("holder", worker),
            VmError::NoRoom { .. } => Self::new(Kind::NoRoom, format!("{said}; nothing was changed")),
            VmError::NotRunBy { .. } => Self::new(
                Kind::NotHolder,
                format!("{said}. `folkmoot vm show` lists the valid tokens under `running_under`"),
            ),
            VmError::NotSilent { .. } => Self::new(Kind::Held, format!("{said}; nothing was changed")),
            VmError::KeptStopped(_) => Self::new(Kind::KeptStopped, said),
            VmError::Withheld(_) => Self::new(Kind::Drained, said),
            VmError::Address(error) => error.into(),
            VmError::Decide(error) => error.into(),
            VmError::Lock(error) => error.into(),
            VmError::Write(error) => error.into(),
            VmError::Capacity(error) => error.into(),
            _ => Self::new(Kind::BadVm, format!("{said}; nothing was changed")),
        }
    }
}
