//! The hosts. The driver runs their nodes and applies the faults. This file adds the supervisors and workers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use folkmoot_client::Client;
use folkmoot_lab::driver::{Driver, Fault};
use folkmoot_lab::processes::{self, Plan, wait_for_voters};
use folkmoot_terminal::exit::Error;
use tokio::process::{Child, Command};

use super::fault::{Roles, host_of, name};
use super::journal::{Journal, Oracle};
use super::network::Network;

/// A command of `folkmoot` that runs as long as its host.
#[derive(Debug, Clone)]
pub struct Job {
    pub host: usize,
    pub arguments: Vec<String>,
}

#[derive(Debug)]
pub struct Fleet {
    pub roles: Roles,
    /// A client of each host. A host keeps its address, also when it is replaced.
    pub clients: Vec<Client>,
    /// The jobs of each host that is on.
    running: RefCell<BTreeMap<usize, Vec<Child>>>,
    /// The name of each node that has ever run, by its id.
    names: RefCell<BTreeMap<String, String>>,
    driver: Driver,
    network: Arc<Network>,
    program: PathBuf,
    jobs: Vec<Job>,
}

impl Fleet {
    pub fn new(roles: Roles, network: Network, plan: Plan, program: PathBuf, jobs: Vec<Job>) -> Result<Self, Error> {
        let network = Arc::new(network);
        let driver = Driver::new(plan, Some(network.clone()));
        let clients = driver.plan().seats.iter().map(|seat| Client::new(&format!("http://{}:7117", seat.address)));
        let clients = clients.collect::<Result<_, _>>()?;
        Ok(Self {
            roles,
            clients,
            running: RefCell::default(),
            names: RefCell::default(),
            driver,
            network,
            program,
            jobs,
        })
    }

    /// Starts the permanent nodes, and waits until they know each other and have chosen the voters.
    pub async fn form(&self, journal: &Journal) -> Result<(), Error> {
        for host in 0..self.roles.members {
            self.start_node(host).await?;
        }
        for host in 0..self.roles.members {
            journal.wait_for(async || self.check_joined(host).await).await?;
        }
        // Five nodes are enough to expect five voters.
        wait_for_voters(&self.clients[..=self.roles.thin().min(4)]).await
    }

    /// In a large cluster, only a node and its linked peers know whether it is behind NAT.
    async fn check_joined(&self, host: usize) -> Result<(), Error> {
        let view = self.clients[host].cluster_view().await?;
        let behind_nat = view.members.iter().any(|member| member.is_self && member.behind_nat);
        if view.members.len() != self.roles.members {
            Err(Error::Failed(format!("{} knows {} members", view.name, view.members.len())))
        } else if behind_nat != self.roles.behind_nat().contains(&host) {
            Err(Error::Failed(format!("{} wrongly reports behind_nat = {behind_nat}", view.name)))
        } else {
            Ok(())
        }
    }

    pub async fn start_node(&self, host: usize) -> Result<(), Error> {
        self.driver.apply(&Fault::Start(host)).await?;
        self.names.borrow_mut().insert(self.driver.node(host)?.ready.node, name(host));
        self.running.borrow_mut().insert(host, Vec::new());
        Ok(())
    }

    pub fn start_jobs(&self, host: usize) -> Result<(), Error> {
        let jobs = self.jobs.iter().filter(|job| job.host == host).map(|job| self.spawn(host, &job.arguments));
        let jobs = jobs.collect::<Result<_, _>>()?;
        self.running.borrow_mut().entry(host).and_modify(|running| *running = jobs);
        Ok(())
    }

    /// Runs a command of `folkmoot` on a host, to its end.
    pub async fn run(&self, host: usize, command: &str) -> Result<(), Error> {
        let arguments: Vec<String> = command.split(' ').map(String::from).collect();
        match self.spawn(host, &arguments)?.wait().await {
            Ok(status) if status.success() => Ok(()),
            _ => Err(Error::Failed(format!("`{command}` failed: {}", processes::log_tail(&self.jobs_log(host))))),
        }
    }

    fn spawn(&self, host: usize, arguments: &[String]) -> Result<Child, Error> {
        // A job does not watch its parent, so the kernel must end it if this process is killed.
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig=KILL", "ip", "netns", "exec", &self.driver.plan().seats[host].namespace])
            .arg(&self.program);
        command.args(["--api", self.clients[host].api()]).args(arguments).stdout(Stdio::null());
        processes::spawn(command, "FOLKMOOT_", &self.jobs_log(host))
    }

    /// Cuts each group, and the member that is off, from all other hosts. Then ends the earlier cuts. The ephemeral
    /// hosts are in no group.
    pub async fn isolate(&self, groups: &[&[usize]]) -> Result<(), Error> {
        let earlier = self.driver.links().cuts();
        let off = [self.roles.off()];
        let rest = self.roles.active().filter(|host| !groups.iter().any(|it| it.contains(host)));
        let rest = Vec::from_iter(rest.chain(self.roles.ephemeral()));
        self.driver.apply(&Fault::partition(&[groups, &[&off[..], &rest[..]]].concat())).await?;
        self.driver.apply(&Fault::Mend(earlier.into_iter().collect())).await
    }

    pub async fn kill(&self, host: usize) -> Result<(), Error> {
        let _jobs = self.running.borrow_mut().remove(&host);
        let killed = self.driver.apply(&Fault::Kill(host)).await;
        self.network.kill_processes(host);
        killed
    }

    /// Stops the jobs and then the node, as a shutdown of the host does.
    pub async fn stop(&self, host: usize) -> Result<(), Error> {
        let Some(mut jobs) = self.running.borrow_mut().remove(&host) else { return Ok(()) };
        let killed = processes::stop(jobs.iter_mut().collect()).await;
        self.driver.apply(&Fault::Stop(host)).await?;
        match killed.is_empty() {
            true => Ok(()),
            false => Err(Error::Failed(format!("a job of {} did not stop within 10 s", name(host)))),
        }
    }

    /// Gives a host an empty disk. The old one stays as evidence.
    pub fn replace_disk(&self, host: usize, round: usize) -> Result<(), Error> {
        let data = self.data(host);
        let moved = fs::rename(&data, data.with_extension(format!("until-round-{round}")));
        moved.map_err(|error| Error::Failed(format!("cannot move {}: {error}", data.display())))
    }

    /// Puts a new host in the place of an ephemeral one. It has the same name and address, and an empty disk.
    pub async fn replace_ephemeral(&self, host: usize) -> Result<(), Error> {
        if self.runs(host) {
            self.kill(host).await?;
            let data = self.data(host);
            let removed = fs::remove_dir_all(&data);
            removed.map_err(|error| Error::Failed(format!("cannot remove {}: {error}", data.display())))?;
        }
        self.start_node(host).await
    }

    pub fn data(&self, host: usize) -> PathBuf {
        self.driver.data_dir(host)
    }

    fn jobs_log(&self, host: usize) -> PathBuf {
        self.data(host).with_extension("jobs.log")
    }

    pub fn name_of(&self, node: &str) -> Option<String> {
        self.names.borrow().get(node).cloned()
    }

    pub fn runs(&self, host: usize) -> bool {
        self.running.borrow().contains_key(&host)
    }

    /// The process id of each running node.
    pub fn process_ids(&self) -> BTreeMap<usize, u32> {
        self.driver.running().into_iter().filter_map(|node| Some((node.index, node.pid?))).collect()
    }

    pub async fn voters(&self) -> Result<Vec<usize>, Error> {
        let asked = self.roles.active().find(|host| self.runs(*host)).unwrap_or(0);
        let known = self.clients[asked].members().voters().await?;
        let mut voters: Vec<usize> = known.voters.iter().filter_map(|node| host_of(&self.name_of(node)?)).collect();
        voters.sort_unstable();
        Ok(voters)
    }

    /// Reports each process that has ended by itself, and turns its host off. The round starts that host again.
    pub async fn check_processes(&self, journal: &Journal) {
        let mut ended = Vec::from_iter(self.driver.take_ended().into_iter().map(|it| (it.node, it.status, it.log)));
        ended.extend(self.running.borrow_mut().iter_mut().filter_map(|(host, jobs)| {
            let status = jobs.iter_mut().find_map(|job| job.try_wait().ok()?)?;
            Some((*host, status, processes::log_tail(&self.jobs_log(*host))))
        }));
        for (host, status, log) in ended {
            journal.violation(Oracle::Operation, &format!("a process of {} ended ({status}): {log}", name(host)));
            journal.step(self.kill(host).await);
        }
    }

    pub fn check_logs(&self, journal: &Journal) {
        for log in (0..self.roles.hosts).flat_map(|host| [self.data(host).with_extension("log"), self.jobs_log(host)]) {
            let text = fs::read_to_string(&log).unwrap_or_default();
            if let Some(line) = text.lines().find(|line| line.contains("panicked at")) {
                journal.violation(Oracle::Operation, &format!("{}: {line}", log.display()));
            }
        }
    }
}
