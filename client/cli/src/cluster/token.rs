//! `overlayd token`: creates, lists and revokes join tokens.

use api::client::Client;
use api::types::{MintedToken, Token, TokenRequest};
use clap::Subcommand;

use crate::terminal::output::{Io, ListFormat, Table, optional, short, span};
use crate::terminal::values::parse_seconds;

/// Commands on tokens.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a join token; it is shown only once
    Create {
        /// Role of the nodes that join with it; a manager can also manage nodes and tokens
        #[arg(long, default_value = "worker", value_parser = ["manager", "worker"])]
        role: String,
        /// How long the token is valid, such as 10m, 1h30m or 7d [default: 24h]
        #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
        ttl: Option<u64>,
        /// How many nodes can join with it [default: 2 for managers, unlimited for workers]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        uses: Option<u32>,
        /// Print the API response as JSON
        #[arg(long)]
        json: bool,
        /// Print only the token
        #[arg(short, long, conflicts_with = "json")]
        quiet: bool,
    },
    /// List tokens, without their secrets
    Ls(ListFormat),
    /// Revoke tokens; nodes that joined with them remain members
    Revoke {
        /// Token IDs, as shown by `overlayd token ls`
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
                io.answer(&format!("{}\n", api::secret::redact(&id)))?;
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
        "Token {} admits {many} and expires in {}. It is shown only once:\n",
        short(&token.id),
        span(token.expires_seconds)
    )
}

fn table(tokens: &[Token]) -> String {
    let mut table = Table::new(["id", "role", "expires", "used", "left", "created by"]);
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
