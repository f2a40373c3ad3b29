//! `k0s etcd`: manages the members of the running controller's datastore. The commands that work with every storage are in
//! `maintenance`.

mod maintenance;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use worker::host::paths::Paths;

use self::maintenance::Maintenance;
use super::instance::{self, Located};
use super::status::Format as Document;
use super::{LogFlags, PathFlags};
use crate::config::{self, Datastore, Source};
use crate::datastore::members::{Alarm, Group, Member, Members, MembersError, Progress};
use crate::datastore::{self, Standing, client};
use crate::operation::gate::Operation;
use crate::operation::move_record::{self, Board};
use crate::operation::permit;
use crate::operation::survey::Surveyor;

/// Time for this controller to notice that it was removed.
const LEFT_WITHIN: Duration = Duration::from_secs(5);
/// Time for the controllers to find each other and elect a leader.
const RECONNECTED_WITHIN: Duration = Duration::from_secs(60);
const NO_QUORUM: &str = "no quorum yet";
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// Shown by `k0s etcd --help`.
const CHANGE_OF_DATASTORE: &str = "\
To change between this datastore and SQLite, restart the only controller with another --storage:
  k0s controller --storage=sqlite   one controller, in one file
  k0s controller --storage=raft     other controllers can join (the default)
The data is converted in place at the start. If there are other controllers, remove them first.";

#[derive(Debug, Args)]
#[command(after_help = CHANGE_OF_DATASTORE)]
pub struct Etcd {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    #[command(subcommand)]
    command: EtcdCommand,
}

#[derive(Debug, Subcommand)]
enum EtcdCommand {
    /// Print the members of the datastore
    MemberList {
        /// Output format: json shows names and peer URLs, and yaml and table also show IDs, roles, health and lag
        #[arg(short, long, value_name = "FORMAT", default_value = "json")]
        output: Format,
    },
    /// Remove this controller or another one from the datastore, which also stops k0s on that controller
    Leave {
        /// Peer address of the controller to remove [default: this controller's]
        #[arg(long, value_name = "ADDRESS")]
        peer_address: Option<String>,
    },
    /// Reconnect the controllers after all their addresses have changed. Run this command on one controller
    Reconnect {
        /// New peer addresses of the other controllers
        #[arg(required = true, value_name = "ADDRESS", value_parser = host)]
        addresses: Vec<String>,
    },
    /// Show the state of this controller's member of the datastore
    Status {
        #[arg(short, long, value_name = "FORMAT", default_value = "yaml")]
        output: Document,
    },
    /// Check every member, and fail if a member is unhealthy or has raised an alarm
    Health,
    #[command(flatten)]
    Maintenance(Maintenance),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Json,
    Table,
    Yaml,
}

/// The document that upstream prints: name -> peer URL.
#[derive(Serialize)]
struct MemberList<'a> {
    members: BTreeMap<&'a str, &'a str>,
}

/// A member, with what the leader knows about it.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Described {
    id: String,
    name: String,
    peer_address: String,
    role: Role,
    healthy: bool,
    /// The number of changes that the leader has and this member does not have yet.
    lag: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Role {
    Leader,
    Follower,
    /// The member receives the data, but does not vote yet.
    Learner,
    /// The member votes, but runs no Kubernetes control plane.
    Witness,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    id: String,
    version: String,
    role: Role,
    /// Absent if there is no leader, in which case nothing can be written.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<String>,
    term: u64,
    /// The index of the last entry in this member's log. `applied_index` is that of the last entry applied to its database.
    index: u64,
    applied_index: u64,
    database_bytes: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<String>,
}

impl Etcd {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let located = instance::locate(self.paths.choices())?;
        let spec = located.config(&Source::Default)?.spec;
        let datastore = spec.datastore(&located.paths.data_dir)?;
        if let (
            Datastore::Postgres(_) | Datastore::Mysql(_),
            EtcdCommand::Leave { peer_address: Some(address) },
        ) = (&datastore, &self.command)
            && let Some(name) = forget(address, &located)?
        {
            eprintln!("the move of the datastore no longer waits for {name}");
            return Ok(());
        }
        let own_address = match &datastore {
            Datastore::Raft { peer_address, .. } => peer_address.clone(),
            Datastore::ExternalEtcd(_) => bail!("command 'k0s etcd' does not support external etcd cluster"),
            // The maintenance commands do not need this controller's peer address.
            _ if matches!(self.command, EtcdCommand::Maintenance(_)) => String::new(),
            Datastore::Postgres(_) | Datastore::Mysql(_) => bail!(
                "wrong storage type: this cluster's datastore is {}, which has no members: all controllers use one database. To \
                 list the controllers: k0s kubectl get leases -n kube-system -l apiserver.kubernetes.io/identity=kube-apiserver",
                datastore.kind()
            ),
            other => bail!(
                "wrong storage type: this cluster's datastore is {}, which has no members",
                other.kind()
            ),
        };
        let members = Members::of(&located.paths.datastore_socket());
        super::runtime()?.block_on(async {
            match self.command {
                EtcdCommand::MemberList { output } => member_list(&members, output).await,
                EtcdCommand::Leave { peer_address } => {
                    let address = peer_address.unwrap_or(own_address);
                    let remove = |_| leave(&members, &address, &datastore, &located.paths);
                    members.status().await?;
                    permit::with(&Surveyor::of(&located.paths, &spec), Operation::Leave, remove).await?
                }
                EtcdCommand::Reconnect { addresses } => reconnect(&members, &addresses, &located.paths).await,
                EtcdCommand::Status { output } => status(&members, output).await,
                EtcdCommand::Health => health(&members).await,
                EtcdCommand::Maintenance(command) => command.run(&located.paths.datastore_socket()).await,
            }
        })
    }
}

/// Removes a lost machine from the record of a move to PostgreSQL or MySQL, and returns the machine's name. Such a database has
/// no list of members, so that record is the only place that can still list the machine.
fn forget(address: &str, located: &Located) -> anyhow::Result<Option<String>> {
    let socket = located.paths.datastore_socket();
    super::runtime()?.block_on(async {
        Members::of(&socket).status().await?;
        Board::of(client::channel(socket)).forget(address).await
    })
}

async fn member_list(members: &Members, output: Format) -> anyhow::Result<()> {
    let group = members.list().await?;
    if output == Format::Json {
        let url = |member: &'_ Member| member.peer_urls.first().map_or("", String::as_str).to_owned();
        let urls: Vec<String> = group.members.iter().map(url).collect();
        let members =
            group.members.iter().zip(&urls).map(|(member, url)| (member.name.as_str(), url.as_str()));
        return super::print(&format!(
            "{}\n",
            serde_json::to_string(&MemberList { members: members.collect() })?
        ));
    }
    let mut described = described(&group, &members.progress().await?, &members.alarms().await?);
    let witnesses = members.witnesses().await?;
    for (shown, member) in described.iter_mut().zip(&group.members) {
        if shown.role == Role::Follower && witnesses.contains(&member.id) {
            shown.role = Role::Witness;
        }
    }
    super::print(&match output {
        Format::Yaml => serde_saphyr::to_string(&described)?,
        _ => table(&described),
    })
}

fn described(group: &Group, progress: &Progress, alarms: &[Alarm]) -> Vec<Described> {
    let describe = |member: &Member| {
        let known = progress.members.iter().find(|known| known.id == member.id);
        Described {
            id: format!("{:x}", member.id),
            name: member.name.clone(),
            peer_address: member.peer_urls.join(","),
            role: match member.is_learner {
                true => Role::Learner,
                false if member.id == progress.leader => Role::Leader,
                false => Role::Follower,
            },
            healthy: known.is_some_and(|known| known.active)
                && alarms.iter().all(|alarm| alarm.member_id != member.id),
            lag: known.map_or(progress.last, |known| progress.last.saturating_sub(known.matched)),
        }
    };
    group.members.iter().map(describe).collect()
}

fn table(members: &[Described]) -> String {
    let mut rows = vec![["ID", "NAME", "PEER ADDRESS", "ROLE", "HEALTHY", "LAG"].map(str::to_owned)];
    rows.extend(members.iter().map(|member| {
        let role = format!("{:?}", member.role).to_lowercase();
        let Described { id, name, peer_address, healthy, lag, .. } = member;
        [id.clone(), name.clone(), peer_address.clone(), role, healthy.to_string(), lag.to_string()]
    }));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or_default();
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();
    let line = |row: &[String; 6]| {
        let cells: Vec<_> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        format!("{}\n", cells.join("   ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// Removes a member. If it is this controller's own member, k0s stops by itself afterwards.
async fn leave(members: &Members, address: &str, datastore: &Datastore, paths: &Paths) -> anyhow::Result<()> {
    let url = config::peer_url(address);
    let group = members.list().await?;
    let Some(member) = group.on_machine(address) else {
        let known: Vec<_> = group.members.iter().flat_map(|member| member.peer_urls.clone()).collect();
        bail!("no member has the peer URL {url}; the members are at {}", known.join(", "));
    };
    if !member.is_learner && members.is_last_controller(&group, member.id).await? {
        bail!("The only active controller cannot leave the etcd cluster");
    }
    let own = members.status().await?.member_id();
    if member.id == own {
        if datastore::existing::runs_etcd(datastore, paths) {
            bail!(
                "this member is upstream's etcd: stop k0s here, and run `k0s etcd leave --peer-address {address}` on another controller"
            );
        }
        members.hand_over(&group).await?;
    }
    if let Err(error) = members.try_remove(member.id).await {
        let is_refusal = error.is_refusal();
        let error = MembersError::from(error);
        if member.id != own || is_refusal {
            return Err(error.into());
        }
        // The removal may have succeeded: the other members may disconnect this one before the reply arrives.
        let left = async {
            while datastore::standing(datastore, paths)? != Standing::Left {
                tokio::time::sleep(ASK_AGAIN).await;
            }
            Ok::<_, anyhow::Error>(())
        };
        match tokio::time::timeout(LEFT_WITHIN, left).await {
            Ok(left) => left?,
            Err(_) => return Err(error.into()),
        }
    }
    if member.id != own {
        move_record::forget_member(members, member).await;
    }
    tracing::info!("removed member {:x}", member.id);
    eprintln!("{} has left the datastore", if member.name.is_empty() { address } else { &member.name });
    let machine = if member.id == own {
        "k0s now stops on this machine"
    } else {
        "k0s stops on that machine if it still runs there"
    };
    eprintln!(
        "{machine}, and refuses to start again with its data directory: remove k0s from the machine with `k0s reset`"
    );
    Ok(())
}

/// An IP address or a DNS name.
fn host(text: &str) -> Result<String, &'static str> {
    let is_name = !text.is_empty()
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-.".contains(letter));
    let is_host = is_name || text.parse::<std::net::IpAddr>().is_ok();
    is_host.then(|| text.to_owned()).ok_or("give an IP address or a DNS name, without a scheme or a port")
}

async fn reconnect(members: &Members, addresses: &[String], paths: &Paths) -> anyhow::Result<()> {
    // Fail early if the controller is not running.
    members.status().await?;
    let urls: Vec<String> = addresses.iter().map(|address| config::peer_url(address)).collect();
    datastore::reconnect::suggest(paths, &urls)?;
    let mut obstacle = NO_QUORUM.to_owned();
    let reconnected = async {
        while let Some(found) = unreached(members).await {
            obstacle = found;
            tokio::time::sleep(ASK_AGAIN).await;
        }
    };
    tokio::time::timeout(RECONNECTED_WITHIN, reconnected).await.ok().with_context(|| {
        format!("{obstacle}: check that the other controllers run and can be reached at {}. This controller keeps trying", urls.join(", "))
    })?;
    eprintln!("the datastore has a quorum, and every member is reachable (see `k0s etcd member-list`)");
    Ok(())
}

/// Says which members have not been reached yet. Returns `None` once every member is healthy and is listed at its own address.
async fn unreached(members: &Members) -> Option<String> {
    let Ok((group, progress)) = tokio::try_join!(members.list(), members.progress()) else {
        return Some(NO_QUORUM.to_owned());
    };
    let mut missing = described(&group, &progress, &[]);
    missing.retain(|member| {
        !member.name.is_empty() && (!member.healthy || member.peer_address.contains(".invalid:"))
    });
    let names: Vec<_> = missing.into_iter().map(|member| member.name).collect();
    (!names.is_empty()).then(|| format!("{} not reached yet", names.join(", ")))
}

async fn status(members: &Members, output: Document) -> anyhow::Result<()> {
    let status = members.status().await?;
    let id = status.member_id();
    let document = Status {
        id: format!("{id:x}"),
        role: match status.is_learner {
            true => Role::Learner,
            false if status.leader == id => Role::Leader,
            false if members.witnesses().await?.contains(&id) => Role::Witness,
            false => Role::Follower,
        },
        leader: (status.leader != 0).then(|| format!("{:x}", status.leader)),
        version: status.version,
        term: status.raft_term,
        index: status.raft_index,
        applied_index: status.raft_applied_index,
        database_bytes: status.db_size,
        errors: status.errors,
    };
    super::print(&output.write(&document)?)
}

async fn health(members: &Members) -> anyhow::Result<()> {
    let group = match members.list().await {
        Ok(group) => group,
        Err(error) => {
            let known = members.known().await?.members;
            let known: Vec<_> = known
                .iter()
                .map(|member| format!("{} ({})", member.name, member.peer_urls.join(",")))
                .collect();
            let text = format!(
                "the datastore cannot be written: most of its members are unreachable. Its members are {}",
                known.join(", ")
            );
            return Err(anyhow::anyhow!("{error}").context(text));
        }
    };
    let alarms = members.alarms().await?;
    let described = described(&group, &members.progress().await?, &alarms);
    let mut text = String::new();
    for Described { name, peer_address, healthy, .. } in &described {
        text += &format!("{name} ({peer_address}) is {}\n", if *healthy { "healthy" } else { "unhealthy" });
    }
    super::print(&text)?;
    // Check the alarms separately, because the member that raised an alarm may have left.
    if let Some(Alarm { member_id, kind }) = alarms.first() {
        bail!("member {member_id:x} has raised the alarm {kind}");
    }
    let unhealthy = described.iter().filter(|member| !member.healthy).count();
    if unhealthy > 0 {
        bail!("{unhealthy} of {} members are unhealthy", described.len());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::datastore::tests::{ADDRESS, GROUP, Machine, raft};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_with_an_alarm_is_unhealthy() {
        let _alone = GROUP.lock().await;
        let machine = Machine::with_keys();
        let running = machine.start(&raft()).await.unwrap();
        let members = Members::of(&running.socket);
        members.wait_until_voter(&config::peer_url(&ADDRESS)).await;
        let id = members.status().await.unwrap().member_id();
        for kind in ["NOSPACE", "CORRUPT"] {
            let request = |action| json!({"action": action, "memberID": id.to_string(), "alarm": kind});
            running.call("maintenance/alarm", request("ACTIVATE")).await;
            let raised = members.status().await.unwrap().alarms;
            assert_eq!(raised.iter().map(|alarm| alarm.as_str()).collect::<Vec<_>>(), [kind]);
            let error = health(&members).await.unwrap_err().to_string();
            assert_eq!(error, format!("member {id:x} has raised the alarm {kind}"));
            let group = members.list().await.unwrap();
            let progress = members.progress().await.unwrap();
            assert!(!described(&group, &progress, &members.alarms().await.unwrap())[0].healthy);
            running.call("maintenance/alarm", request("DEACTIVATE")).await;
            health(&members).await.unwrap();
        }
        running.stop().await;
    }
}
