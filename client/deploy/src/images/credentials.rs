//! Reads a registry login of the user who runs the command, from where Docker's client keeps it.
//!
//! No error quotes the configuration or the output of a credential helper.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{env, fmt};

use api::error::{Failure, escape_untrusted};
use data_encoding::{BASE64, BASE64URL};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use super::reference::{DOCKER_HUB, registry};
use crate::files::read_limited;
use crate::host::shell::within;
use crate::supervisor::waiting_for;

/// The key of Docker Hub's login.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";
const MAX_BYTES: u64 = 4 << 20;
/// A helper may ask the user for a passphrase.
const HELPER_TIMEOUT: Duration = Duration::from_secs(120);

/// The logins in the `config.json` of Docker's client.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClientConfig {
    auths: Option<BTreeMap<String, Option<AuthEntry>>>,
    cred_helpers: Option<BTreeMap<String, Option<String>>>,
    creds_store: Option<String>,
}

/// One registry's entry in [`ClientConfig::auths`].
#[derive(Deserialize)]
struct AuthEntry {
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
    registrytoken: Option<String>,
}

/// The output of a credential helper.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperOutput {
    username: Option<String>,
    secret: Option<String>,
}

/// The credentials for one registry.
#[derive(Clone, Default)]
pub(crate) struct Login {
    server: String,
    username: String,
    password: String,
    identity_token: String,
    registry_token: String,
}

impl fmt::Debug for Login {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the login for {}", self.server)
    }
}

impl Login {
    /// Returns the user's login for the registry of `image`, if there is one.
    pub(crate) async fn read(image: &str) -> Result<Option<Self>, Failure> {
        let login = Self::lookup(server(image)).await.map_err(|error| {
            let registry = registry(image);
            Failure::new(format!("cannot read your login for {registry}, so nothing was changed"))
                .because(&error)
                .hint(format!("run `docker login {registry}`, or omit --with-registry-auth"))
        })?;
        Ok(login.filter(|login| login.secrets().next().is_some()))
    }

    /// Whether a pull of `reference` goes to the registry of this login.
    pub(super) fn applies_to(&self, reference: &str) -> bool {
        self.server == server(reference)
    }

    /// Returns the value of the header `X-Registry-Auth` in Docker's API.
    pub(super) fn header(&self) -> String {
        let fields = json!({
            "serveraddress": self.server,
            "username": self.username,
            "password": self.password,
            "identitytoken": self.identity_token,
            "registrytoken": self.registry_token,
        });
        BASE64URL.encode(fields.to_string().as_bytes())
    }

    /// Removes the credentials from the text of a registry or a proxy that quotes its request.
    pub(super) fn redact(&self, text: &str) -> String {
        let basic = BASE64.encode(format!("{}:{}", self.username, self.password).as_bytes());
        let encoded = [self.header(), basic];
        let secrets = encoded.iter().chain(self.secrets());
        secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "[redacted]"))
    }

    fn secrets(&self) -> impl Iterator<Item = &String> {
        let all = [&self.password, &self.identity_token, &self.registry_token];
        all.into_iter().filter(|secret| !secret.is_empty())
    }

    async fn lookup(server: &str) -> io::Result<Option<Self>> {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        if let Some(text) = variable("DOCKER_AUTH_CONFIG") {
            let config = parse(text.as_encoded_bytes(), "DOCKER_AUTH_CONFIG")?;
            if let Some(login) = Self::from_auths(&config, server)? {
                return Ok(Some(login));
            }
        }
        let directory = variable("DOCKER_CONFIG").map(PathBuf::from);
        let Some(directory) =
            directory.or_else(|| Some(Path::new(&variable("HOME")?).join(".docker")))
        else {
            return Ok(None);
        };
        let config = read_config(&directory.join("config.json"))?;
        let Some(program) = helper(&config, server) else {
            return Self::from_auths(&config, server);
        };
        let asked = within(HELPER_TIMEOUT, Self::from_helper(&program, server));
        let asked = waiting_for(|| escape_untrusted(&program), asked).await;
        asked.map_err(|error| io::Error::other(format!("{}: {error}", escape_untrusted(&program))))
    }

    fn from_auths(config: &ClientConfig, server: &str) -> io::Result<Option<Self>> {
        let Some(auths) = &config.auths else { return Ok(None) };
        // Older clients wrote URLs as keys.
        let by_url = auths.iter().find(|(key, _)| {
            let address = key.split_once("://").map_or(key.as_str(), |(_, address)| address);
            address.split('/').next() == Some(server)
        });
        let Some(Some(entry)) = auths.get(server).or(by_url.map(|(_, entry)| entry)) else {
            return Ok(None);
        };
        let field = |value: &Option<String>| value.clone().unwrap_or_default();
        let (username, password) = match field(&entry.auth).as_str() {
            "" => (field(&entry.username), field(&entry.password)),
            encoded => decode_auth(encoded)
                .ok_or_else(|| io::Error::other("its `auth` is not USER:PASSWORD in Base64"))?,
        };
        let identity_token = field(&entry.identitytoken);
        let registry_token = field(&entry.registrytoken);
        Ok(Some(Self { server: server.into(), username, password, identity_token, registry_token }))
    }

    async fn from_helper(program: &str, server: &str) -> io::Result<Option<Self>> {
        let mut command = Command::new(program);
        command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn()?;
        let mut output = Vec::new();
        // A helper for one registry may not read its input.
        let _ = child.stdin.take().expect("the input is piped").write_all(server.as_bytes()).await;
        let stdout = child.stdout.take().expect("the output is piped");
        stdout.take(MAX_BYTES).read_to_end(&mut output).await?;
        match child.wait().await? {
            status if status.success() => {}
            _ if output.starts_with(b"credentials not found") => return Ok(None),
            status => return Err(io::Error::other(status.to_string())),
        }
        let answer: HelperOutput = parse(&output, "its output")?;
        let username = answer.username.unwrap_or_default();
        let secret = answer.secret.unwrap_or_default();
        let login = Self { server: server.into(), ..Self::default() };
        Ok(Some(match username.as_str() {
            "<token>" => Self { identity_token: secret, ..login },
            _ => Self { username, password: secret, ..login },
        }))
    }
}

/// Returns the key under which Docker keeps the login for an image.
fn server(image: &str) -> &str {
    match registry(image) {
        DOCKER_HUB => DOCKER_HUB_SERVER,
        other => other,
    }
}

/// Returns the program that has the login for `server`, unless the configuration has it itself.
fn helper(config: &ClientConfig, server: &str) -> Option<String> {
    let own = config.cred_helpers.as_ref().and_then(|helpers| helpers.get(server)?.as_ref());
    let name = own.or(config.creds_store.as_ref())?;
    (!name.is_empty()).then(|| format!("docker-credential-{name}"))
}

fn read_config(path: &Path) -> io::Result<ClientConfig> {
    let name = path.display().to_string();
    match read_limited(path, MAX_BYTES) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::other(format!("{name}: {error}")))
        }
        Ok(None) => Err(io::Error::other(format!("{name} exceeds {} MiB", MAX_BYTES >> 20))),
        Ok(Some(bytes)) if !bytes.trim_ascii().is_empty() => parse(&bytes, &name),
        _ => Ok(ClientConfig::default()),
    }
}

fn parse<T: DeserializeOwned>(bytes: &[u8], origin: &str) -> io::Result<T> {
    serde_json::from_slice(bytes).map_err(|error| {
        io::Error::other(format!("{origin} has invalid JSON in line {}", error.line()))
    })
}

fn decode_auth(encoded: &str) -> Option<(String, String)> {
    let bytes = BASE64.decode(encoded.replace(['\r', '\n'], "").as_bytes()).ok()?;
    let (username, password) = str::from_utf8(&bytes).ok()?.split_once(':')?;
    Some((username.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(config: &serde_json::Value) -> ClientConfig {
        ClientConfig::deserialize(config).expect("a configuration")
    }

    #[test]
    fn image_gets_only_the_login_of_its_registry() -> io::Result<()> {
        let entry =
            |password: &str| json!({"auth": BASE64.encode(format!("me:{password}").as_bytes())});
        let config = json!({"auths": {
            DOCKER_HUB_SERVER: entry("hub"),
            "a.example": entry("with:colon"),
            "https://b.example:5000/v2/": entry("url"),
        }});
        for (image, password) in [
            ("nginx", Some("hub")),
            ("a.example:1", Some("hub")),
            ("index.docker.io/team/web", Some("hub")),
            ("a.example/web", Some("with:colon")),
            ("b.example:5000/web@sha256:1", Some("url")),
            ("b.example/web", None),
            ("a.example.net/web", None),
            ("localhost/web", None),
            ("Registry/web", None),
        ] {
            let login = Login::from_auths(&typed(&config), server(image))?;
            assert_eq!(login.as_ref().map(|login| &*login.password), password, "{image}");
            assert!(!login.is_some_and(|login| login.applies_to("c.example/web")));
        }
        Ok(())
    }

    #[test]
    fn helper_of_a_registry_overrides_the_store() {
        let config = typed(&json!({"credsStore": "pass", "credHelpers": {"a": "ecr", "b": ""}}));
        assert_eq!(helper(&config, "a").as_deref(), Some("docker-credential-ecr"));
        assert_eq!(helper(&config, "b"), None);
        assert_eq!(helper(&config, "c").as_deref(), Some("docker-credential-pass"));
    }

    #[test]
    fn messages_contain_no_credentials() {
        let login = Login { username: "me".into(), password: "s3cret".into(), ..Login::default() };
        let quoted = format!("s3cret, Basic {}, {}", BASE64.encode(b"me:s3cret"), login.header());
        assert_eq!(login.redact(&quoted), "[redacted], Basic [redacted], [redacted]");
        let invalid = Login::from_auths(&typed(&json!({"auths": {"a": {"auth": "s3cret"}}})), "a");
        assert!(!format!("{login:?} {}", invalid.expect_err("not Base64")).contains("s3cret"));
    }
}
