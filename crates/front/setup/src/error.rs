//! The reasons that setting up a machine can fail.

use crate::layout::{BINARY, CLUSTER_FILE, NODE_DIR};
use std::fmt;
use std::net::IpAddr;

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

/// The reason that a command of this crate failed.
#[derive(PartialEq, Eq, Debug)]
pub enum Error {
    /// This program lacks the servers that it would install.
    OnlyClient,
    NotRoot,
    NoSystemd,
    /// Another run holds the machine's lock.
    AlreadyRunning,
    /// These files, directories or units belong to an installation that was set up in another way.
    ExistingData(Vec<String>),
    /// The machine is part of a cluster in a way that contradicts the command. The text says how.
    AlreadySetUp(String),
    /// The cluster has removed the machine.
    Removed,
    /// The machine runs a node, but its cluster file is gone.
    LostClusterFile,
    /// The first machine's node has lost its data.
    LostNodeData,
    /// The installed binary is not this one.
    OtherBinary,
    /// These packages are missing, and there is no `apt-get` to install them.
    MissingPackages(Vec<&'static str>),
    /// Other programs listen on these ports.
    BusyPorts(Vec<u16>),
    /// No address was given, and the machine has no route from which to take one.
    NoAddress,
    /// The address is not one at which other machines could reach this one.
    BadAddress(IpAddr),
    /// The machines cannot form a cluster as they are. The text says why, and what to do.
    Unfit(String),
    /// A name, token or destination is missing or malformed.
    BadArgument(String),
    /// There is no terminal at which to ask, and `--yes` is missing.
    Unconfirmed,
    /// The user has answered no.
    Declined,
    /// The cluster is unreachable, or has refused the machine.
    Cluster(String),
    /// A file could not be read or written, or a program has failed.
    System(String),
    /// A step has failed after others have changed the machine.
    Incomplete {
        step: String,
        cause: Box<Error>,
    },
    /// A command has failed on a machine that is reached by SSH.
    Remote {
        host: String,
        reason: String,
    },
}

impl Error {
    /// Turns the failure of a step into an error that tells the user to run the command again.
    pub(crate) fn during(self, step: impl ToString) -> Error {
        Error::Incomplete { step: step.to_string(), cause: Box::new(self) }
    }
}

fn list<T: ToString>(items: &[T], separator: &str) -> String {
    items.iter().map(T::to_string).collect::<Vec<_>>().join(separator)
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::OnlyClient => f.write_str(
                "this program is only the client, and cannot run this computer as a part of a cluster: \
                 name other machines, as USER@HOST, or install the whole program (docs/start/install.md)",
            ),
            Error::NotRoot => f.write_str("this command adds system users and services: run it as root"),
            Error::NoSystemd => f.write_str(
                "this machine does not run systemd: start `synod server`, `synod worker` and `synod \
                 proxy` by hand (docs/guides/by-hand.md), or try `synod up`",
            ),
            Error::AlreadyRunning => f.write_str("another `synod init`, `synod join` or `synod upgrade` is running on this machine"),
            Error::ExistingData(found) => write!(
                f,
                "nothing was changed, because this machine already has data or settings of Synod:\n  {}\n\
                 Use another machine. If you no longer need these, stop the services and move the files away",
                list(found, "\n  ")
            ),
            Error::AlreadySetUp(how) => write!(f, "nothing was changed, because this machine {how}"),
            Error::Removed => f.write_str(
                "nothing was changed, because this machine was removed from its cluster. To use it \
                 again, start over (docs/guides/machines.md#uninstall)",
            ),
            Error::LostClusterFile => write!(
                f,
                "{CLUSTER_FILE} is missing: copy it from another voting machine or from your own copy, \
                 with `install -o synod -m 400`"
            ),
            Error::LostNodeData => write!(
                f,
                "{NODE_DIR} is empty, but this machine has founded a cluster before. Let the node \
                 fetch the data from the other members, or restore a backup (docs/guides/troubleshooting.md#a-nodes-data-is-lost)"
            ),
            Error::OtherBinary => write!(
                f,
                "{BINARY} is another build of Synod, and the services would run that one: run this \
                 command with {BINARY}, or run `synod upgrade` or replace that file first"
            ),
            Error::MissingPackages(packages) => {
                write!(f, "install these packages, and run this command again: {}", list(packages, " "))
            }
            Error::BusyPorts(ports) => write!(
                f,
                "other programs listen on ports that Synod needs: {}. `ss -ltnp` names them",
                list(ports, ", ")
            ),
            Error::NoAddress => f.write_str("cannot tell this machine's address from its routes: pass --address"),
            Error::BadAddress(address) => write!(
                f,
                "other machines cannot reach this one at {address}: pass the address of one of its \
                 network interfaces with --address"
            ),
            Error::Unconfirmed => f.write_str("nothing was changed: pass --yes to carry out this plan"),
            Error::Declined => f.write_str("nothing was changed"),
            Error::BadArgument(reason) | Error::Cluster(reason) | Error::System(reason) | Error::Unfit(reason) => {
                f.write_str(reason)
            }
            Error::Incomplete { step, cause } => {
                write!(f, "cannot {step}: {cause}\nRun the same command again to continue")
            }
            Error::Remote { host, reason } => write!(f, "{host}: {reason}"),
        }
    }
}

impl std::error::Error for Error {}
