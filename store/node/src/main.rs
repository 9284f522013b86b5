//! The program `tidepool-store`: runs a store node alone, and prepares and administers it.

use std::io::IsTerminal;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Parser, Subcommand, ValueEnum};
use tidepool_basics::tasks;
use tidepool_basics::text_file::read_text_file;
use tidepool_proto::DomainId;
use tidepool_startup::address::{Address, find_own_address, parse_listen_address};
use tidepool_startup::lifetime::parse_lifetime;
use tidepool_startup::{config_file, manuals, service_manager};
use tidepool_store_client::{Client, ClientConfig};
use tidepool_store_node::{
    CertificateOrder, Node, NodeConfig, RefoundOrder, Role, StoreSecret, UpkeepOptions,
    found_or_join, refound,
};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

const HOUR: Duration = Duration::from_secs(3600);

/// Run and administer a Tidepool store node
#[derive(Parser)]
#[command(name = "tidepool-store", version = tidepool_version::version!())]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node until SIGTERM or SIGINT. The first start creates a new cluster
    Run {
        /// TOML file whose keys are these options without the leading dashes. Flags override the
        /// file. The service reads /etc/tidepool/store.toml
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Data directory of the node
        #[arg(long)]
        data: PathBuf,
        /// Address to serve on. Port 0 picks a free port, which is printed
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
        #[arg(default_value = "127.0.0.1:7480")]
        listen: SocketAddr,
        /// Address at which nodes and clients reach this node, if that address differs from
        /// --listen [default: for 0.0.0.0, the address from which this machine reaches --peers]
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
        advertise: Option<SocketAddr>,
        /// Host names of all nodes, including this node. The nodes find each other by these names,
        /// even after all their IP addresses have changed
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        peers: Vec<Address>,
        /// File with at least 32 random characters, the same on all nodes. With this secret, a new
        /// node joins its peers without a token. If all nodes are new, the first of --peers creates
        /// the cluster
        #[arg(long, value_name = "FILE", requires = "peers")]
        secret: Option<PathBuf>,
        /// Refuse writes if the disk has less than this many MiB free
        #[arg(long, default_value_t = 64)]
        reserve_mib: u64,
        /// Lifetime of this node's certificate, which the node renews by itself [default: 3 years]
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        certificate_lifetime: Option<Duration>,
        /// Address of /metrics for Prometheus, and of /healthz and /readyz, in plain HTTP
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
        metrics_listen: Option<SocketAddr>,
        #[command(flatten)]
        upkeep: UpkeepOptions,
    },
    /// Create a new cluster without running the node. If the directory already has a cluster,
    /// nothing changes
    Init {
        /// Data directory of the node
        #[arg(long)]
        data: PathBuf,
        /// Number of shards to begin with. The shards split when the cluster has more nodes than
        /// shards
        #[arg(long, default_value_t = 16)]
        shards: u32,
        /// Zone of the node, such as its rack or data centre. The replicas of a shard go to
        /// different zones
        #[arg(long, default_value = "")]
        zone: String,
    },
    /// Print a token with which nodes can join the cluster
    Token {
        /// Data directory of any node of the cluster. On a host, this is STATE/store
        #[arg(long)]
        data: PathBuf,
        /// Address of any running node of the cluster
        #[arg(long, value_name = "HOST:PORT")]
        store: Address,
        /// Lifetime of the token, in minutes
        #[arg(long, default_value_t = 60)]
        minutes: u64,
        /// Number of nodes that may join with the token
        #[arg(long, default_value_t = 1)]
        uses: u32,
    },
    /// Join a cluster and run the node. If the data directory has joined already, only run the node
    Join {
        /// Data directory of the node, new or empty
        #[arg(long)]
        data: PathBuf,
        /// Token from `tidepool-store token`, or @FILE to read it from a file
        #[arg(long)]
        token: String,
        /// Address to serve on, with a fixed port
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
        listen: SocketAddr,
        /// Address at which nodes and clients reach this node, if that address differs from
        /// --listen
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
        advertise: Option<SocketAddr>,
        /// Zone of the node, such as its rack or data centre. The replicas of a shard go to
        /// different zones
        #[arg(long, default_value = "")]
        zone: String,
        /// Refuse writes if the disk has less than this many MiB free
        #[arg(long, default_value_t = 64)]
        reserve_mib: u64,
        /// Lifetime of this node's certificate, which the node renews by itself [default: 3 years]
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        certificate_lifetime: Option<Duration>,
        /// Address of /metrics for Prometheus, and of /healthz and /readyz, in plain HTTP
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
        metrics_listen: Option<SocketAddr>,
        #[command(flatten)]
        upkeep: UpkeepOptions,
        /// Join without running the node. Start the node later with `tidepool-store run`
        #[arg(long)]
        no_run: bool,
    },
    /// Make a new cluster from a stopped node, after the majority of the nodes is permanently lost
    ///
    /// Without --confirm, this command only reports what would be lost, and prints a confirmation
    /// code. With --confirm, the node becomes a cluster of its own with a new certificate
    /// authority. No other node of the old cluster can come back, and all old certificates become
    /// invalid.
    Refound {
        /// Data directory of the node that founds the new cluster. On a host, this is STATE/store
        #[arg(long)]
        data: PathBuf,
        /// Data directory of another surviving node, which must be stopped, or a copy of that
        /// directory. May be repeated
        #[arg(long, value_name = "DIR")]
        also: Vec<PathBuf>,
        /// Confirmation code from the report. Accept the reported losses, and make the new cluster
        #[arg(long, value_name = "CODE")]
        confirm: Option<String>,
        /// Print the report as one line of JSON
        #[arg(long)]
        json: bool,
    },
    /// Sign a client certificate and write ca.pem, client.pem and client.key
    IssueClient {
        /// Data directory of any node of the cluster. On a host, this is STATE/store
        #[arg(long)]
        data: PathBuf,
        /// Directory into which the three files are written
        #[arg(long)]
        out: PathBuf,
        /// Role of the client
        #[arg(long, value_enum, default_value = "host")]
        role: RoleArg,
        /// Domain of the host or user. The certificate gives no access to other domains [default:
        /// default]
        #[arg(long)]
        domain: Option<DomainId>,
        /// Name of the certificate's holder, for `tidepool certificate list` and for warnings
        #[arg(long, default_value = "client")]
        name: String,
        /// Lifetime of the certificate. A host renews its certificate for the same time. The
        /// certificates of users and operators are never renewed
        #[arg(long, value_name = "TIME", default_value = "365d", value_parser = parse_lifetime)]
        lifetime: Duration,
        /// Lifetime in days, in place of --lifetime. With this option, a host's certificate is not
        /// renewed either
        #[arg(long, conflicts_with = "lifetime")]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: Option<u32>,
    },
}

#[derive(Clone, Copy, ValueEnum)]
enum RoleArg {
    /// A daemon that runs sandboxes
    Host,
    /// A person who manages the whole cluster
    Operator,
    /// A person who uses all sandboxes of a domain, and is root on each of its hosts that lacks
    /// --confine-users
    User,
}

fn main() -> ExitCode {
    // SAFETY: no other thread has been started.
    unsafe { service_manager::take_socket() };
    manuals::write_if_asked::<Cli>();
    // A node has no list of rights, and no list with a default.
    let parsed = config_file::parse_options(std::env::args_os(), &Default::default());
    let cli = parsed.unwrap_or_else(|e| e.exit()).options;
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .init();
    match execute(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            tracing::error!("{e:#}");
            ExitCode::FAILURE
        }
    }
}

fn execute(cli: Cli) -> anyhow::Result<()> {
    match cli.command {
        Command::Run {
            config: _,
            data,
            listen,
            advertise,
            reserve_mib,
            certificate_lifetime,
            metrics_listen,
            upkeep,
            peers,
            secret,
        } => {
            let advertise = match advertise {
                None if listen.ip().is_unspecified() && !peers.is_empty() => {
                    let own = runtime()?.block_on(wait_for_own_address(&peers));
                    Some(SocketAddr::new(own, listen.port()))
                }
                given => given,
            };
            let cfg = NodeConfig {
                peers,
                certificate_lifetime,
                upkeep,
                listen,
                advertise,
                reserve_bytes: reserve_mib << 20,
                ..NodeConfig::embedded(data)
            };
            if let Some(file) = secret {
                runtime()?.block_on(found_or_join(&cfg, &StoreSecret::read(&file)?))?;
            }
            runtime()?.block_on(run(metrics_listen, cfg))
        }
        Command::Init { data, shards, zone } => Ok(Node::init(&NodeConfig {
            shards,
            zone,
            ..NodeConfig::embedded(data)
        })?),
        Command::Token {
            data,
            store,
            minutes,
            uses,
        } => runtime()?.block_on(async {
            let identity = Node::issue_client(&data, Role::Operator, HOUR)?;
            let addrs = store.resolve().await?;
            let client = Client::connect(ClientConfig::new(addrs, identity)).await?;
            let ttl = Duration::from_secs(minutes * 60);
            println!("{}", client.issue_token(ttl, uses).await?);
            Ok(())
        }),
        Command::Join {
            data,
            token,
            listen,
            advertise,
            zone,
            reserve_mib,
            certificate_lifetime,
            metrics_listen,
            upkeep,
            no_run,
        } => {
            anyhow::ensure!(
                listen.port() != 0,
                "--listen needs a fixed port: other nodes must reach this one after a restart"
            );
            let token = match token.strip_prefix('@') {
                Some(path) => read_text_file(path.as_ref())
                    .with_context(|| format!("cannot read the token file {path}"))?,
                None => token,
            };
            let cfg = NodeConfig {
                certificate_lifetime,
                upkeep,
                listen,
                advertise,
                zone,
                reserve_bytes: reserve_mib << 20,
                ..NodeConfig::embedded(data)
            };
            runtime()?.block_on(async {
                let node = Node::join(&cfg, &token).await?;
                tracing::info!(node = node.0, "joined cluster");
                if no_run {
                    return Ok(());
                }
                run(metrics_listen, cfg).await
            })
        }
        Command::Refound {
            data,
            also,
            confirm,
            json,
        } => {
            let outcome = refound(&RefoundOrder {
                data,
                also,
                confirm,
            })?;
            match json {
                true => println!("{}", serde_json::to_string(&outcome)?),
                false => println!("{outcome}"),
            }
            Ok(())
        }
        Command::IssueClient {
            data,
            out,
            role,
            domain,
            name,
            lifetime,
            days,
        } => {
            let role = match (role, domain) {
                (RoleArg::Host, domain) => Role::Host(domain.unwrap_or_default()),
                (RoleArg::User, domain) => Role::User(domain.unwrap_or_default()),
                (RoleArg::Operator, None) => Role::Operator,
                (RoleArg::Operator, Some(_)) => {
                    anyhow::bail!("an operator manages all domains; leave out --domain")
                }
            };
            let grant = describe_grant(&role);
            let order = CertificateOrder {
                renews: matches!(role, Role::Host(_)) && days.is_none(),
                lifetime: days.map_or(lifetime, |days| 24 * HOUR * days),
                role,
                name,
            };
            Node::issue_listed(&data, order)?.save(&out)?;
            println!("{}", out.display());
            eprintln!("note: the holder of this certificate {grant}");
            Ok(())
        }
    }
}

async fn wait_for_own_address(peers: &[Address]) -> IpAddr {
    let mut last_wait = String::new();
    loop {
        let wait = match find_own_address(peers).await {
            Ok(own) => return own,
            Err(e) => format!("waiting for a route to a peer: {e}"),
        };
        if wait != last_wait {
            tracing::info!("{wait}");
            service_manager::report_status(&wait);
        }
        last_wait = wait;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

fn describe_grant(role: &Role) -> &'static str {
    match role {
        Role::User(_) => {
            "is root on every host of its domain that lacks --confine-users, since it may mount any \
             directory; `tidepool token create` grants less"
        }
        Role::Operator => "manages the whole cluster, and is root on all its hosts",
        _ => "reads and changes all data of its domain, and is root on the domain's hosts",
    }
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")
}

async fn run(metrics_listen: Option<SocketAddr>, cfg: NodeConfig) -> anyhow::Result<()> {
    let mut term = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
    let mut int = signal(SignalKind::interrupt()).context("cannot handle SIGINT")?;
    let mut listener = None;
    if let Some(addr) = metrics_listen {
        let bound = tokio::net::TcpListener::bind(addr).await;
        listener = Some(bound.with_context(|| format!("cannot listen on {addr} for metrics"))?);
    }
    let node = Node::start(cfg).await?;
    if let Some(listener) = listener {
        tasks::spawn(axum::serve(listener, node.monitor().router()).into_future());
    }
    // Scripts that use port 0 read the address from here.
    println!("listening on {}", node.local_addr());
    service_manager::report_ready();
    tokio::select! {
        _ = term.recv() => tracing::info!("stopping after SIGTERM"),
        _ = int.recv() => tracing::info!("stopping after SIGINT"),
        why = node.failed() => {
            node.shutdown().await;
            return Err(why.into());
        }
    }
    node.shutdown().await;
    Ok(())
}
