//! `rangekv cert`: makes the files for `--secure`. It prints their names, and never a secret.

use crate::terminal::{exit_code, output};
use anyhow::{Context, Error};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use rangekv_net::tls::{Principal, Role};
use rangekv_runtime::secure::dir::{CA, DYNAMO_CREDENTIALS, REDIS_PASSWORD, SecureDir, stem};
use rangekv_runtime::secure::issue_certs::{self, AUTHORITY_DAYS, DAYS, OWN_HOSTS};
use rangekv_runtime::with_causes;
use std::path::PathBuf;
use std::process::ExitCode;

const AFTER_HELP: &str = "\
Examples:
  rangekv cert create-ca certs
  rangekv cert create-node certs n1 10.0.0.11 --out certs-n1    # then, on n1: rangekv start --secure certs-n1 …
  rangekv cert create-client certs alice --role operator --out certs-alice
  rangekv cert create-token certs grafana --role reader

Roles:
  reader    sees the state of the cluster, and no values
  kv        reads and writes all keys over HTTP
  backup    reads all data and all secrets, for backups and exports
  operator  does all of that, and changes the cluster
  client    has no rights; for --require-client-certificates";

/// Makes certificates and tokens.
#[derive(Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Subcommand, Debug)]
enum CertCommand {
    /// Make a cluster's certificate authority, and the first administrator's certificate and secrets
    CreateCa {
        /// Where to put them
        dir: PathBuf,
    },
    /// Make or renew the certificate of a node
    CreateNode {
        #[command(flatten)]
        certificate: CertificateArgs,
        /// IP addresses and DNS names at which clients reach the node, besides localhost [default: those of its earlier certificate]
        #[arg(value_name = "HOST", value_delimiter = ',')]
        hosts: Vec<String>,
    },
    /// Make or renew the certificate of a person or a program
    CreateClient {
        #[command(flatten)]
        certificate: CertificateArgs,
        /// What it may do [default: the role in its earlier certificate]
        #[arg(long, value_parser = roles(&["reader", "kv", "backup", "operator", "client"]))]
        role: Option<Role>,
    },
    /// Make or replace the token of a person or a program
    CreateToken {
        /// The directory of the authority, or of a node
        dir: PathBuf,
        /// Its name in the audit log
        name: String,
        /// What it may do
        #[arg(long, value_parser = roles(&["reader", "kv", "backup", "operator"]))]
        role: Role,
    },
    /// Make a new authority, which signs from now on; the earlier ones stay trusted
    RotateCa {
        /// The authority's directory
        dir: PathBuf,
    },
    /// End the trust in all authorities but the newest
    RetireCa {
        /// The authority's directory
        dir: PathBuf,
    },
}

#[derive(Args, Debug)]
struct CertificateArgs {
    /// The authority's directory
    dir: PathBuf,
    /// A node's --id, or a client's name in the audit log
    name: String,
    /// Write to this directory all that the holder needs, and not the authority's key [default: DIR]
    #[arg(long, value_name = "OTHER")]
    out: Option<PathBuf>,
    /// How long the certificate is valid
    #[arg(long, default_value_t = DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(AUTHORITY_DAYS)))]
    days: u32,
}

fn roles(names: &'static [&'static str]) -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new(names).try_map(|name| name.parse::<Role>())
}

/// Runs one command. Exit status 1: it failed.
pub fn cert(args: CertArgs) -> ExitCode {
    let done = run(args.command).map_err(|error| with_causes(&error));
    exit_code(done.and_then(output::print))
}

/// Returns what to print.
fn run(command: CertCommand) -> anyhow::Result<String> {
    Ok(match command {
        CertCommand::CreateCa { dir } => {
            issue_certs::create_authority(&SecureDir(dir.clone()))?;
            format!(
                "{0} now holds:
  ca.crt                  the authority, which nodes and clients trust
  ca.key                  signs certificates; keep it off the nodes
  client.admin.crt, .key  an operator's certificate, for `rangekv ctl --secure {0}`
  token.operator.admin    an operator's token, for HTTP and gRPC
  token.reader.monitor    a reader's token, for the status page and Prometheus
  redis-password          the password of Redis's user `default`
  dynamo-credentials      an access key for DynamoDB
Next, for each node: rangekv cert create-node {0} NAME HOST --out OTHER",
                dir.display()
            )
        }
        CertCommand::CreateNode { certificate, hosts } => {
            certificate.create(Some(Role::Store), hosts)?
        }
        CertCommand::CreateClient { certificate, role } => certificate.create(role, Vec::new())?,
        CertCommand::CreateToken { dir, name, role } => {
            let dir = SecureDir(dir);
            let file =
                issue_certs::create_token(&dir, &Principal::new(role, &name).map_err(Error::msg)?)?;
            format!(
                "{} holds the token. Copy it to the directory of every node.",
                dir.path(&file).display()
            )
        }
        CertCommand::RotateCa { dir } => {
            let dir = SecureDir(dir);
            issue_certs::rotate_authority(&dir)?;
            format!(
                "{} has a new authority. Copy it to every node and client first. Then renew all certificates, and run `rangekv cert retire-ca`.",
                dir.path(CA).display()
            )
        }
        CertCommand::RetireCa { dir } => {
            let dir = SecureDir(dir);
            let count = issue_certs::retire_authorities(&dir)?;
            format!(
                "{} holds the newest authority alone ({count} removed). Copy it to every node and client.",
                dir.path(CA).display()
            )
        }
    })
}

impl CertificateArgs {
    /// Without a `role` or `hosts`, those of the earlier certificate are kept.
    fn create(self, role: Option<Role>, mut hosts: Vec<String>) -> anyhow::Result<String> {
        let (dir, name, days) = (SecureDir(self.dir), &self.name, self.days);
        let out = self.out.map_or_else(|| dir.clone(), SecureDir);
        let mut principal =
            Principal::new(role.unwrap_or(Role::Client), name).map_err(Error::msg)?;
        let earlier = issue_certs::earlier_certificate(&dir, &out, &principal)?.unwrap_or_default();
        let no_role = || format!("no earlier certificate of {name} was found, so it needs --role");
        principal.role = role.or(earlier.role).with_context(no_role)?;
        if hosts.is_empty() {
            hosts.clone_from(&earlier.hosts);
        }
        let secrets = [REDIS_PASSWORD, DYNAMO_CREDENTIALS].map(|name| (name, out.read(name).ok()));
        issue_certs::create_certificate(&dir, &out, &principal, &hosts, days)?;
        let made = out
            .pem(Some(&stem(&principal)))?
            .describe()
            .unwrap_or_default();
        let path = out.path(&stem(&principal));
        let mut text = format!(
            "{}.crt and .key are those of {principal}, for {days} days",
            path.display()
        );
        if principal.role == Role::Store {
            text += &format!("\nIts hosts are: {}", made.hosts.join(", "));
            let lost = Vec::from_iter(earlier.hosts.into_iter().filter(|it| !made.covers(it)));
            if !lost.is_empty() {
                text += &format!("\nWarning: it is no longer valid for {}", lost.join(", "));
            } else if hosts.iter().all(|it| OWN_HOSTS.contains(&&it[..])) {
                text += "\nWarning: clients on other machines will refuse it, since no other host was given or found in an earlier certificate";
            }
        }
        for (name, before) in secrets {
            if before.is_some() && before != out.read(name).ok() {
                text += &format!(
                    "\nWarning: {name} differed, and is replaced by the authority's copy. Check that the cluster uses that one"
                );
            }
        }
        Ok(text)
    }
}
