//! One run: the clients and the command work while the faults come and go. Then the nodes settle, and are judged.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use folkmoot_contract::Time;
use folkmoot_core::clock::HybridTime;
use folkmoot_sim::fault::{Fault, FaultKind};
use folkmoot_sim::leases::{Lease, Leases, TRIAL_US};
use folkmoot_sim::scenario::Expectation;
use folkmoot_sim::story::Outage;
use folkmoot_sim::trace::What;
use folkmoot_sim::{Plan, Scenario, node_name};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::chaos::clients::Clients;
use crate::chaos::contest::Contest;
use crate::chaos::evidence::Evidence;
use crate::chaos::expectations::{self, End, Moments};
use crate::chaos::input::has_clients;
use crate::chaos::invariants::{self, Invariants};
use crate::chaos::logs;
use crate::chaos::observer::Observer;
use crate::chaos::overruled::Overruled;
use crate::chaos::program::{Guards, Program};
use crate::chaos::report::ChaosReport;
use crate::chaos::stage::Stage;
use crate::chaos::timeline::{Act, FaultStep, Part, Timeline, entry, progress};
use crate::chaos::verdict::{self, Verdict};

/// The nodes must settle within this time after the last fault and the last write, unless the scenario allows more.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// A command that never ends works this long after the last fault, and at least `WORK_MS_MIN` in all.
const AFTER_HEAL_MS: u64 = 2_000;
const WORK_MS_MIN: u64 = 5_000;
/// Each copy of the command must send its first request within this time.
const START_TIME: Duration = Duration::from_secs(60);
/// A fault waits this long for the first holder of its lock, and for the end of that lease.
const LEASE_TIME: Duration = Duration::from_secs(120);
/// The pause between two looks at the requests or the leases of the nodes.
const LOOK: Duration = Duration::from_millis(100);
/// The run checks at this interval whether the command has ended.
const TICK: Duration = Duration::from_millis(20);

/// What the command line says about a run.
#[derive(Debug)]
pub struct Options<'a> {
    /// The user's command. It can be empty.
    pub command: &'a [OsString],
    pub wait: Option<Duration>,
    pub guards: &'a Guards,
    pub dir: &'a Path,
    pub store: &'a str,
    pub output: Output,
}

/// The state that the parts of a run share.
struct Run<'a> {
    plan: &'a Plan,
    options: &'a Options<'a>,
    timeline: &'a Timeline,
    stage: &'a Stage,
    clients: Arc<Clients>,
    observer: Observer<'a>,
    invariants: Invariants<'a>,
    moments: watch::Sender<Moments>,
    start: Instant,
    /// `start` on the wall clock, which the history of the nodes uses.
    began: Time,
}

/// Takes the steps of the timeline, and runs the command.
struct Director<'a> {
    run: &'a Run<'a>,
    program: Program,
    contest: Option<Contest>,
    report: ChaosReport,
    /// Each fault that has begun, with its index in the scenario.
    outages: Vec<(usize, Outage)>,
    /// The number of accepted writes at the start of the run, and when the current faults began.
    writes_before: (u64, u64),
    writes_in_faults: u64,
    /// True if no writer was left when the first fault was due.
    has_ended_early: bool,
    not_joined: Vec<String>,
    /// The plan with the nodes that its roles stood for, and its steps.
    plan: Plan,
    timeline: Timeline,
    /// The leases whose holders a fault has hit, by the index of the fault.
    hit: BTreeMap<usize, Lease>,
    /// The time by which the scenario lags behind the run, because it has waited for the command.
    lag: Duration,
    /// The reasons why the faults could not meet the command at work.
    missed: Vec<String>,
    stopped_us: u64,
}

pub async fn run(plan: &Plan, options: &Options<'_>) -> Result<ChaosReport, Error> {
    let scenario = &plan.scenario;
    let timeline = &Timeline::of(plan);
    let Scenario { name, cluster, .. } = scenario;
    options
        .output
        .say(format!("{name}, seed {}: starting {} nodes; links: {}", plan.seed, cluster.nodes, timeline.network));
    let stage = Stage::open(plan, options.dir, options.store).await?;
    let contest = match &scenario.contest {
        Some(settings) => Some(Contest::open(settings, plan, &stage, options.dir).await?),
        None => None,
    };
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let start = Instant::now();
    let run = Run {
        plan,
        options,
        timeline,
        stage: &stage,
        clients: Arc::new(Clients::new(plan.seed, start, stage.driver.clients())),
        observer: Observer::new(&stage, scenario, start),
        invariants: Invariants::new(&stage, scenario, start),
        moments: watch::Sender::default(),
        start,
        began: Time(HybridTime::from_ms(now_ms)),
    };
    let report = tokio::select! {
        report = run.play(contest) => report?,
        never = stage.driver.receive_guests() => match never {},
    };
    drop(run);
    stage.close().await?;
    Ok(report)
}

impl Run<'_> {
    async fn play(&self, contest: Option<Contest>) -> Result<ChaosReport, Error> {
        let mut director = Director::new(self, contest).await;
        director.start_commands().await?;
        self.clients.record_voters(self.stage).await;
        let lag = director.lag;
        let clients = async {
            self.clients.run(self.plan, lag).await;
            self.moments.send_modify(|moments| moments.clients_ended = Some(Instant::now()));
            Ok(())
        };
        let deadlines = async { Ok(expectations::deadlines(self.stage, &self.plan.scenario, &self.moments).await) };
        let work = async { tokio::try_join!(director.direct(), clients, deadlines, self.settle()) };
        let ((), (), deadlines, (settled, equal_at)) = tokio::select! {
            done = work => done?,
            _ = async { tokio::join!(self.observer.keep_looking(), self.invariants.keep_checking()) } => {
                unreachable!("both look for ever")
            }
        };
        director.note_equal(equal_at);
        director.judge(deadlines, settled).await
    }

    /// Waits for the last fault and the last write, and then for equal nodes that have checked their rules. Also
    /// returns when the nodes were equal.
    async fn settle(&self) -> Result<(Verdict, Option<Instant>), Error> {
        let _ = self.moments.subscribe().wait_for(|moments| moments.of(None).is_some()).await;
        self.say("waiting until the nodes are equal");
        let allowed = self.plan.scenario.expects.iter().filter_map(|expect| expect.within);
        let limit = allowed.map(|ms| Duration::from_millis(ms.0)).fold(SETTLE_TIME, Duration::max);
        let equal = timeout_at(Instant::now() + limit, expectations::become_equal(self.stage)).await;
        let equal_at = equal.is_ok().then(Instant::now);
        let wrong = match equal_at {
            Some(_) => self.stage.driver.settle(SETTLE_TIME).await.err().map(|error| error.to_string()),
            None => Some(format!("not all nodes are equal {} s after the last fault and write", limit.as_secs())),
        };
        if wrong.is_none()
            && let Some(cause) = expectations::missing_history(self.stage, self.began).await
        {
            self.say(&format!("the checks may miss some writes: {cause}"));
        }
        let nodes = self.stage.driver.running().len();
        Ok((Verdict::new("all nodes become equal", nodes, Vec::from_iter(wrong)), equal_at))
    }

    fn say(&self, text: &str) {
        self.options.output.say(progress(self.start.elapsed(), text));
    }

    fn leases(&self) -> Leases {
        logs::leases(&self.stage.driver, self.began)
    }

    fn now_us(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// True if the lab's own clients or workers write.
    fn has_own_writers(&self) -> bool {
        has_clients(&self.plan.scenario) || self.plan.scenario.contest.is_some()
    }
}

impl<'a> Director<'a> {
    async fn new(run: &'a Run<'a>, contest: Option<Contest>) -> Self {
        Self {
            run,
            program: Program::new(run.options.command, run.start, run.options.output),
            contest,
            report: ChaosReport::new(run.plan, run.timeline),
            outages: Vec::new(),
            writes_before: (run.observer.count_writes().await, 0),
            writes_in_faults: 0,
            has_ended_early: false,
            not_joined: Vec::new(),
            plan: run.plan.clone(),
            timeline: Timeline::of(run.plan),
            hit: BTreeMap::new(),
            lag: Duration::ZERO,
            missed: Vec::new(),
            stopped_us: 0,
        }
    }

    /// The moment for a time of the scenario.
    fn at(&self, ms: u64) -> Instant {
        self.run.start + self.lag + Duration::from_millis(ms)
    }

    /// Starts the copies, and begins the time of the scenario when each has reached its node, or has ended. Otherwise
    /// the faults could be over before a slow program has begun to work.
    async fn start_commands(&mut self) -> Result<(), Error> {
        let run = self.run;
        let mut awaited = Vec::new();
        for node in run.stage.driver.running() {
            self.report.entries.push(entry(0, node.index, What::Start, "serves"));
            if !run.options.command.is_empty() {
                awaited.push((run.observer.count_requests(&node).await.unwrap_or(u64::MAX), node));
            }
        }
        if awaited.is_empty() {
            return Ok(());
        }
        for (_, node) in &awaited {
            self.start_command(node.index).await?;
        }
        while !awaited.is_empty() && run.start.elapsed() < START_TIME {
            sleep(LOOK).await;
            let hosts = run.observer.hosts_of_joined_guests().await;
            for (before, node) in std::mem::take(&mut awaited) {
                let is_starting = self.program.runs_at(node.index) && !hosts.contains(&node.index);
                if is_starting && run.observer.count_requests(&node).await <= Some(before) {
                    awaited.push((before, node));
                }
            }
        }
        self.missed.extend(awaited.iter().map(|(_, node)| {
            let node = node_name(node.index);
            let seconds = START_TIME.as_secs();
            format!(
                "the command of {node} sent no request to $FOLKMOOT_API within {seconds} s, and joined no node through \
                 $FOLKMOOT_JOIN, so it was not tested"
            )
        }));
        self.lag = run.start.elapsed();
        run.say("the time of the scenario begins");
        Ok(())
    }

    /// Gives a fault the node of its role. If nobody has had the lock yet, the scenario waits.
    async fn find_holder(&mut self, index: usize, fault: &Fault, name: &str) -> bool {
        let run = self.run;
        let since = Instant::now();
        loop {
            if let Some(lease) = run.leases().of_role(name, run.now_us()) {
                self.plan.scenario.faults[index] = fault.at_holder(lease);
                self.timeline = Timeline::of(&self.plan);
                self.hit.insert(index, lease.clone());
                self.lag += since.elapsed();
                return true;
            }
            if !self.program.runs() || since.elapsed() >= LEASE_TIME / 4 {
                self.missed.push(fault.without_holder());
                return false;
            }
            sleep(LOOK).await;
        }
    }

    /// Prolongs a fault until the holder that it has hit had time to work without its lease.
    async fn outlast_lease(&mut self, index: usize) {
        let run = self.run;
        let is_expected = run.plan.scenario.expects.iter().any(|expect| expect.oracle == Expectation::Leases);
        let Some(end_us) = self.hit.get(&index).filter(|_| is_expected).and_then(|it| run.leases().end_of(it)) else {
            return;
        };
        let left = Duration::from_micros((end_us + TRIAL_US).saturating_sub(run.now_us()));
        if !left.is_zero() && left <= LEASE_TIME {
            run.say(&format!("the fault lasts {:.1} s longer, to outlast the lease", left.as_secs_f64()));
            self.lag += left;
            sleep(left).await;
        }
    }

    async fn direct(&mut self) -> Result<(), Error> {
        let run = self.run;
        let scenario = &self.run.plan.scenario;
        for (index, step) in run.timeline.steps.iter().enumerate() {
            self.pass_time(self.at(step.at_ms), false).await;
            if self.outages.is_empty() && !run.options.command.is_empty() && !self.program.runs() {
                self.has_ended_early = true;
                if !run.has_own_writers() {
                    break;
                }
            }
            let fault = &scenario.faults[step.fault];
            if let Some(name) = fault.holder.as_ref().filter(|_| !self.hit.contains_key(&step.fault))
                && (step.part != Part::Begins || !self.find_holder(step.fault, fault, name).await)
            {
                continue;
            }
            if step.part == Part::Ends && fault.kind != FaultKind::Flap {
                self.outlast_lease(step.fault).await;
            }
            if index + 1 == run.timeline.steps.len() && step.part == Part::Ends {
                self.not_joined = expectations::not_joined(run.stage).await;
            }
            self.take(&self.timeline.steps[index].clone()).await?;
        }
        let healed = Instant::now();
        run.moments.send_modify(|moments| moments.healed = Some(healed));
        let healed_ms = healed.duration_since(self.at(0)).as_millis() as u64;
        if run.options.wait.is_none() {
            let end_ms = (healed_ms + AFTER_HEAL_MS).max(WORK_MS_MIN).max(scenario.writes_end_ms());
            self.pass_time(self.at(end_ms), true).await;
        }
        let time_to_end = self.program.time_to_end(run.options.wait);
        self.pass_time(healed + time_to_end.unwrap_or_default(), true).await;
        self.stopped_us = run.now_us();
        self.program.stop(time_to_end).await;
        run.moments.send_modify(|moments| _ = moments.command_ended.get_or_insert_with(Instant::now));
        // If the faults end before the writes, the nodes have until the last write, as in the simulator.
        let until_ms = scenario.workload.until.0;
        if run.timeline.steps.last().is_none_or(|last| last.part != Part::Ends || last.at_ms < until_ms) {
            sleep_until(self.at(until_ms)).await;
            self.not_joined = expectations::not_joined(run.stage).await;
        }
        Ok(())
    }

    /// Waits until `due`, and notes the end of the command. With `ends_with_command`, that end stops the wait.
    async fn pass_time(&self, due: Instant, ends_with_command: bool) {
        while self.program.runs() {
            if Instant::now() >= due {
                return;
            }
            sleep_until(due.min(Instant::now() + TICK)).await;
        }
        self.run.moments.send_modify(|moments| _ = moments.command_ended.get_or_insert_with(Instant::now));
        if !ends_with_command {
            sleep_until(due).await;
        }
    }

    async fn start_command(&mut self, node: usize) -> Result<(), Error> {
        if self.run.options.command.is_empty() {
            return Ok(());
        }
        self.run.moments.send_modify(|moments| moments.command_ended = None);
        self.run.options.guards.add(self.program.start(&self.run.stage.driver.node(node)?).await?);
        Ok(())
    }

    async fn take(&mut self, step: &FaultStep) -> Result<(), Error> {
        let run = self.run;
        if let Act::Notice(nodes) = &step.act {
            run.observer.check_noticed(nodes).await;
            return Ok(());
        }
        if step.part == Part::Ends && self.open_faults() == 1 {
            self.writes_in_faults += run.observer.count_writes().await - self.writes_before.1;
        } else if matches!(step.act, Act::Kill(_) | Act::Stop(_)) || step.part == Part::Happens {
            // Afterwards, this process cannot report its writes.
            run.observer.count_writes().await;
        }
        let from_us = run.now_us();
        if self.is_prolonged(step) {
            self.record(step, from_us, from_us).await;
            return Ok(());
        }
        if let Some(contest) = &mut self.contest {
            contest.before(&step.act).await;
        }
        match step.act {
            Act::Stop(node) => self.program.signal(node, Signal::STOP).await,
            Act::Leave(node) => self.program.end(node).await,
            _ => {}
        }
        run.stage.act(&step.act).await?;
        let at_us = run.now_us();
        run.say(&step.words());
        match step.act {
            Act::Continue(node) => self.program.signal(node, Signal::CONT).await,
            Act::Join(node) => self.start_command(node).await?,
            _ => {}
        }
        self.record(step, from_us, at_us).await;
        Ok(())
    }

    /// True if the step ends a fault while an equal one goes on. The driver counts only the cuts.
    fn is_prolonged(&self, step: &FaultStep) -> bool {
        let own = &self.plan.scenario.faults[step.fault];
        let mut others = self.outages.iter().filter(|(index, it)| *index != step.fault && it.until_us.is_none());
        step.part == Part::Ends
            && !matches!(step.act, Act::Heal(_))
            && others.any(|(_, other)| (other.fault.kind, other.fault.node) == (own.kind, own.node))
    }

    async fn record(&mut self, step: &FaultStep, from_us: u64, at_us: u64) {
        self.report.entries.extend(step.entries(from_us, at_us));
        self.report.done.push((at_us / 1_000, step.words()));
        let fault = self.plan.scenario.faults[step.fault].clone();
        match step.part {
            Part::Begins | Part::Happens => {
                let is_first = self.outages.is_empty() || step.part == Part::Begins && self.open_faults() == 0;
                let until_us = (step.part == Part::Happens).then_some(at_us);
                self.outages.push((step.fault, Outage { fault, from_us, until_us }));
                if is_first && (self.outages.len() == 1 || self.run.timeline.has_lasting_fault) {
                    self.writes_before.1 = self.run.observer.count_writes().await;
                }
            }
            Part::Ends => {
                let open = self.outages.iter_mut().find(|(index, it)| *index == step.fault && it.until_us.is_none());
                open.into_iter().for_each(|(_, outage)| outage.until_us = Some(at_us));
            }
            Part::Auxiliary => {}
        }
    }

    fn open_faults(&self) -> usize {
        self.outages.iter().filter(|(_, outage)| outage.until_us.is_none()).count()
    }

    fn note_equal(&mut self, equal_at: Option<Instant>) {
        let run = self.run;
        let Some(at) = equal_at.map(|at| at.duration_since(run.start)) else { return };
        let command_ended = run.moments.borrow().command_ended.unwrap_or(run.start).duration_since(run.start);
        let last_step_ms = self.report.done.last().map_or(0, |(at_ms, _)| *at_ms);
        let until_ms = run.plan.scenario.workload.until.0 + self.lag.as_millis() as u64;
        let quiet_ms = until_ms.max(last_step_ms).max(command_ended.as_millis() as u64);
        self.report.equal_after_ms = Some((at.as_millis() as u64).saturating_sub(quiet_ms));
        self.report.entries.push(entry(at.as_micros() as u64, 0, What::Event, "all nodes are equal"));
    }

    /// A run in which no write met a fault says nothing about faults.
    async fn check_writes(&mut self) -> Verdict {
        let run = self.run;
        let total = self.run.observer.count_writes().await;
        self.report.writes = total - self.writes_before.0;
        let (name, count, when) = match (run.timeline.steps.is_empty(), run.timeline.has_lasting_fault) {
            (true, _) => ("clients write", self.report.writes, "in this run"),
            (false, true) => ("clients write during the faults", self.writes_in_faults, "during a fault"),
            (false, false) => ("clients write after the first fault", total - self.writes_before.1, "after a fault"),
        };
        if self.has_ended_early {
            let wrong = "the command had ended before the first fault, so nothing was tested. Let it work in a loop";
            return Verdict::new(name, 0, vec![wrong.to_owned()]);
        }
        if !self.missed.is_empty() {
            return Verdict::new(name, 0, std::mem::take(&mut self.missed));
        }
        let advice = match run.options.command.is_empty() {
            true => "Change `from`, `until` or `rate` of the workload",
            false => {
                "The command must keep writing to $FOLKMOOT_API or its own node. If it only reads, add a [workload]"
            }
        };
        let wrong = (count == 0).then(|| format!("no node accepted a write {when}, so nothing was tested. {advice}"));
        Verdict::new(name, count as usize, Vec::from_iter(wrong))
    }

    async fn judge(mut self, deadlines: Vec<Verdict>, settled: Verdict) -> Result<ChaosReport, Error> {
        let Run { stage, observer, clients, plan, began, .. } = self.run;
        let scenario = &plan.scenario;
        let first = stage.first()?;
        observer.look().await;
        let mut verdicts = Vec::from_iter((!self.run.options.command.is_empty()).then(|| self.program.verdict()));
        verdicts.push(self.check_writes().await);
        verdicts.extend(self.run.invariants.verdicts(*began).await?);
        let conflicts = invariants::conflicts(&first.client).await?;
        verdicts.extend(invariants::check_rules(&first, scenario, &conflicts, (*began, self.run.now_us())).await?);
        self.report.conflicts = conflicts.len();
        if !self.run.options.command.is_empty() {
            self.report.overruled = Some(Overruled::count(&stage.driver, scenario, *began).await);
        }
        let recorder = &clients.recorder;
        let not_joined = &self.not_joined;
        let leases = &self.run.leases();
        let stopped_us = self.stopped_us;
        let end = End { stage, scenario, observer, recorder, not_joined, began: *began, leases, stopped_us };
        for expect in &scenario.expects {
            verdicts.extend(end.check(expect).await);
        }
        verdicts.extend(deadlines.into_iter().chain([settled]));
        verdicts.extend(self.judge_own_writers().await?);
        verdicts.extend(observer.verdicts());
        self.close(verdicts, leases).await
    }

    async fn judge_own_writers(&mut self) -> Result<Vec<Verdict>, Error> {
        let Run { stage, clients, plan, options, .. } = self.run;
        let mut verdicts = Vec::new();
        if has_clients(&plan.scenario) {
            let history = std::mem::take(&mut *clients.history.lock());
            verdicts.extend(verdict::evaluate(stage, &history, &self.timeline).await?);
            self.report.add_history(history);
            clients.record_voters(stage).await;
            verdicts.extend(clients.check_verbs(stage, options.output).await);
            self.report.history = clients.recorder.lines();
        }
        if let Some(contest) = self.contest.take() {
            let record = contest.close(stage).await;
            verdicts.extend(record.evaluate());
            self.report.contest = Some(record.figures());
        }
        Ok(verdicts)
    }

    /// Completes the report. The story is about the first failure with documents, or else about the first failure.
    async fn close(self, verdicts: Vec<Verdict>, leases: &Leases) -> Result<ChaosReport, Error> {
        let Self { run, program, mut report, outages, .. } = self;
        let first_line = verdicts.iter().find_map(|verdict| verdict.wrong.first()?.lines().next());
        let evidence = verdicts.iter().find_map(|verdict| verdict.evidence.clone());
        if let Some(evidence) = evidence.or(first_line.map(|text| Evidence::of_text(text.to_owned(), run.now_us()))) {
            let outages: Vec<Outage> = outages.into_iter().map(|(_, outage)| outage).collect();
            report.story = Some(evidence.story(&run.stage.driver, run.began, &outages).await.with_leases(leases));
        }
        let observations = std::mem::take(&mut *run.observer.observations.lock());
        report
            .entries
            .extend(observations.entries.into_iter().chain(program.entries()).chain(leases.entries(run.now_us())));
        report.memory_mib_max = observations.memory_kib_max / 1024;
        report.packets = run.stage.hosts.as_ref().map(|hosts| hosts.switch().statistics.clone());
        report.close(verdicts, run.now_us());
        Ok(report)
    }
}
