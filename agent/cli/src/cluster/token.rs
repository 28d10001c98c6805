//! `overlayd token …`

use api::client::Client;
use api::types::{MintedToken, Token, TokenRequest};
use clap::Subcommand;

use crate::terminal::output::{Io, ListFormat, Table, optional, parse_span, short, span};

/// Commands on tokens.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Mint a token; it is shown once
    Create {
        /// What it lets in: a `manager` may change nodes and tokens too
        #[arg(long, default_value = "worker", value_parser = ["manager", "worker"])]
        role: String,
        /// How long it lives, such as 10m, 24h or 7d [default: 24h]
        #[arg(long, value_name = "SPAN", value_parser = parse_span)]
        ttl: Option<u64>,
        /// How many nodes it lets in [default: 2 managers, any number of workers]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        uses: Option<u32>,
        /// Print JSON, as the API gives it
        #[arg(long)]
        json: bool,
        /// Print the token only
        #[arg(short, long, conflicts_with = "json")]
        quiet: bool,
    },
    /// List the tokens, without their secrets
    Ls(ListFormat),
    /// Revoke tokens; nodes that they have let in stay
    Revoke {
        /// Their ids, as listed
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
}

pub(crate) async fn run(
    client: &Client,
    command: TokenCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        TokenCommand::Create { role, ttl, uses, json, quiet } => {
            let request = TokenRequest { role: Some(role), ttl_seconds: ttl, uses };
            let minted = client.create_token(&request).await?;
            if !json && !quiet {
                io.explain(&description(&minted))?;
            }
            let format = ListFormat { json, quiet };
            format.print_one(&minted, &minted.secret, |minted| format!("{}\n", minted.secret), io)
        }
        TokenCommand::Ls(format) => {
            let mut tokens = client.tokens().await?;
            tokens.sort_by(|a, b| a.id.cmp(&b.id));
            format.print(&tokens, |token| &token.id, table, io)
        }
        TokenCommand::Revoke { ids } => {
            for id in ids {
                client.revoke_token(&id).await?;
                io.answer(&format!("{id}\n"))?;
            }
            Ok(0)
        }
    }
}

fn description(minted: &MintedToken) -> String {
    let token = &minted.token;
    let many = match token.uses_left {
        Some(1) => format!("one {}", token.role),
        Some(n) => format!("{n} {}s", token.role),
        None => format!("any number of {}s", token.role),
    };
    format!(
        "Token {} lets in {many} within {}. It is shown this once:\n",
        short(&token.id),
        span(token.expires_seconds)
    )
}

fn table(tokens: &[Token]) -> String {
    let mut table = Table::new(["id", "role", "expires", "used", "left", "minted by"]);
    for token in tokens {
        table.row([
            token.id.clone(),
            token.role.clone(),
            match token.expires_seconds {
                0 => "expired".to_owned(),
                seconds => format!("in {}", span(seconds)),
            },
            token.used.to_string(),
            optional(token.uses_left),
            token.minted_by.clone(),
        ]);
    }
    table.render()
}
