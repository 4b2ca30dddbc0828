//! Operates whole queues: names several of them, pauses them, and cancels their tasks.

use std::fmt;
use std::str::FromStr;

use clap::{Args, ValueEnum};
use folkmoot_client::{Client, DECISION_TIME, Failover, QueueClient};
use folkmoot_contract::base::shell;
use folkmoot_contract::{QueueCancel, QueueCancelled, QueueView, UnfinishedState};
use folkmoot_fleet::tasks::{QueueChange, TaskState};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};

/// The names of one or more queues, separated by commas. `\,` stands for a comma within a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueList {
    pub first: String,
    pub others: Vec<String>,
    /// The list as the user has written it.
    text: String,
}

impl FromStr for QueueList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts: Vec<String> = Vec::new();
        for part in text.split(',') {
            match parts.last_mut() {
                Some(last) if last.ends_with('\\') => *last = format!("{},{part}", &last[..last.len() - 1]),
                _ => parts.push(part.to_owned()),
            }
        }
        let mut names: Vec<String> = Vec::new();
        for part in &parts {
            let name = if parts.len() > 1 { part.trim() } else { part.as_str() };
            if name.is_empty() {
                return Err(
                    "a name is empty. Separate queues with commas, and write `\\,` for one in a name".to_owned()
                );
            }
            if !names.iter().any(|known| known == name) {
                names.push(name.to_owned());
            }
        }
        Ok(Self { first: names.remove(0), others: names, text: text.to_owned() })
    }
}

impl fmt::Display for QueueList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "queue {}", Vec::from_iter(self.names()).join(" or "))
    }
}

impl QueueList {
    pub fn names(&self) -> impl Iterator<Item = &str> {
        [&self.first].into_iter().chain(&self.others).map(String::as_str)
    }

    /// Refuses a list that is also the name of one queue with tasks, because nobody would notice that it is left out.
    pub async fn check_is_unambiguous(&self, nodes: &Failover) -> Result<(), Error> {
        let text = self.text.as_str();
        if self.others.is_empty() || !look_up(nodes, text).await.is_some_and(|queue| has_tasks(&queue)) {
            return Ok(());
        }
        let escaped = escape_commas(text);
        Err(Error::Usage(format!(
            "`{text}` is a list of queues, but one queue has just that name. For that queue, write {}. For the \
             list, put its names in another order",
            shell::quote(&escaped)
        )))
    }

    /// Explains for each queue that is paused why it hands out nothing.
    pub async fn pauses(&self, nodes: &Failover) -> Vec<String> {
        let mut pauses = Vec::new();
        for name in self.names() {
            if look_up(nodes, name).await.is_some_and(|queue| queue.paused) {
                pauses.push(paused(name));
            }
        }
        pauses
    }
}

/// The text of a [`QueueList`] that names only this queue.
pub fn escape_commas(queue: &str) -> String {
    queue.replace(',', "\\,")
}

pub async fn look_up(nodes: &Failover, queue: &str) -> Option<QueueView> {
    nodes.each(DECISION_TIME, |client: Client| async move { client.queues().get(queue).await }).await.ok()
}

pub fn has_tasks(queue: &QueueView) -> bool {
    queue.tasks.values().any(|count| *count > 0)
}

pub fn paused(queue: &str) -> String {
    let name = shell::operand(&escape_commas(queue));
    format!("queue {queue} is paused, and hands out no tasks until `folkmoot queue resume {name}`")
}

pub async fn set_paused(client: &Client, list: &QueueList, is_paused: bool, output: Output) -> Result<(), Error> {
    list.check_is_unambiguous(&client.failover()).await?;
    for name in list.names() {
        client.queues().set(name, &QueueChange { paused: Some(is_paused), ..QueueChange::default() }).await?;
        let queue = client.queues().get(name).await?;
        if !has_tasks(&queue) {
            output.say(format!("warning: queue {name} has no tasks. `folkmoot queue ls` lists the queues"));
        }
        let held: u64 = queue.tasks.iter().filter(|(state, _)| state.is_held()).map(|(_, count)| count).sum();
        output.either(&queue, || match (is_paused, held) {
            (false, _) => format!("queue {name} hands out tasks again"),
            (true, 0) => format!("queue {name} is paused"),
            (true, _) => format!("queue {name} is paused; its workers go on with {}", many(held, "task")),
        })?;
    }
    Ok(())
}

#[derive(Debug, Args)]
pub struct CancelArgs {
    /// The task's id. With --queue, the beginning of ids and a star, as in 'night-*'
    #[arg(required_unless_present = "queue")]
    id: Option<String>,
    /// Cancel the unfinished tasks of this queue
    #[arg(long)]
    queue: Option<String>,
    /// Only the tasks of the queue that are in this state
    #[arg(long, requires = "queue")]
    state: Option<StateArg>,
    /// Do not ask if several tasks would be cancelled
    #[arg(long, visible_alias = "yes")]
    force: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum StateArg {
    Pending,
    Blocked,
    Claimed,
    Running,
}

pub async fn cancel(client: &Client, args: CancelArgs, output: Output) -> Result<(), Error> {
    let CancelArgs { id, queue, state, force } = args;
    let Some(queue) = queue else { return cancel_one(client, &id.unwrap_or_default(), output).await };
    let pattern = id.as_deref().unwrap_or("*");
    let Some(prefix) = pattern.strip_suffix('*').filter(|prefix| !prefix.contains('*')) else {
        let advice = "end it with the only star, as in 'night-*', or leave out --queue to cancel one task";
        return Err(Error::Usage(format!("`{pattern}` does not select tasks of a queue: {advice}")));
    };
    let state = state.map(|state| match state {
        StateArg::Pending => UnfinishedState::Pending,
        StateArg::Blocked => UnfinishedState::Blocked,
        StateArg::Claimed => UnfinishedState::Claimed,
        StateArg::Running => UnfinishedState::Running,
    });
    let selection = QueueCancel { prefix: Some(prefix.to_owned()), state, ..QueueCancel::default() };
    if !has_tasks(&client.queues().get(&queue).await?) {
        return Err(Error::Nothing(format!("queue {queue} has no tasks: `folkmoot queue ls` lists the queues")));
    }
    if !force {
        let count = client.queues().cancel(&queue, &QueueCancel { dry_run: true, ..selection.clone() }).await?.asked;
        if count > 1 {
            let plan = format!("this would cancel {count} tasks. Tasks that wait for one of them stay blocked");
            crate::deletion::confirm(&plan, "To cancel them, add --force", output)?;
        }
    }
    cancel_many(client.queues(), &queue, selection, output).await
}

async fn cancel_one(client: &Client, id: &str, output: Output) -> Result<(), Error> {
    output.answer(client.tasks().cancel(id).await?, |task| match task.state {
        TaskState::Cancelled => format!("task {id} is cancelled"),
        TaskState::Pending => {
            format!("task {id} is no longer handed out here; the voters cancel it unless it has finished by then")
        }
        state => format!("task {id} is {state}; it is cancelled when its worker learns of it"),
    })
}

async fn cancel_many(queues: QueueClient<'_>, queue: &str, mut page: QueueCancel, output: Output) -> Result<(), Error> {
    let mut total: QueueCancelled = queues.cancel(queue, &page).await?;
    while let Some(after) = total.next.take() {
        page.after = Some(after);
        let done = many(total.cancelled + total.asked, "task");
        let say_done = |_: &_| output.say(format!("cancelled at least {done}. Repeat the command for the rest"));
        total.add_page(queues.cancel(queue, &page).await.inspect_err(say_done)?);
    }
    output.either(&total, || {
        let cancelled = format!("cancelled {} of queue {queue}", many(total.cancelled, "task"));
        match total.asked {
            0 => cancelled,
            asked => {
                format!("{cancelled}; {asked} more will be as soon as workers have stopped or a quorum is reached")
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_separate_queues_unless_they_are_escaped() {
        let names = |text: &str| text.parse::<QueueList>().map(|list| Vec::from_iter(list.names()).join("|")).ok();
        for (text, expected) in [("a", "a"), (" a", " a"), ("a,b, c,a", "a|b|c"), (r"a\,b,c\d", r"a,b|c\d")] {
            assert_eq!(names(text).as_deref(), Some(expected));
        }
        assert_eq!(names(r"a\,\,").as_deref(), Some("a,,"));
        assert_eq!([names(""), names("a,"), names("a,,b")], [None, None, None]);
    }
}
