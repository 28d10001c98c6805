//! Keeps the logs of removed containers on their host, for `logs --previous`.
//!
//! Each log is a file named `SERVICE@RUN@NUMBER@ID`, with the service in lower case. A service has
//! only the files of the last run that removed one of its containers here.

use std::io;

use api::error::Failure;

use super::Host;
use super::logs::{DEFINE_MERGE, LogQuery, LogStream};
use crate::model::Container;

/// Saves a container's last 10,000 lines, up to 4 MiB. The filter drops a line that was cut, and
/// Docker's errors.
pub(crate) const SAVE_LOG: &str = r#"
id=$1 directory=$2 service=$3 run=$4 number=$5
umask 077
mkdir -p "$directory" && cd "$directory" || exit
for file in "./$service"@*; do
    case $file in *@"$run"@*) ;; *) rm -f "$file"; esac
done
file=./$service@$run@$number@$id
timeout 30 docker logs --timestamps --tail 10000 "$id" 2>&1 | tail -c 4194304 |
    LC_ALL=C awk '/^[0-9-]+T[0-9:.]+Z / && length($1) == 30' >"$file" || { rm -f "$file"; exit 1; }"#;

/// Prints the lines of the logs in the directory `$1`.
const READ_LOGS: &str = r#"
[ "$tail" != all ] || tail=+1
export tail directory="$1"
ls "$directory" 2>/dev/null | awk -F@ '{ print $1, $4, $3 }' |
    merge 'exec tail -n "$tail" "$directory"/*@$id'
status=$?; kill $!; exit $status"#;

const LIST_LOGS: &str = r#"[ ! -d "$1" ] || ls "$1""#;

pub(crate) const DELETE_LOGS: &str = r#"logs=$1; rm -rf "$logs""#;

impl Host {
    /// Saves the log of a container that the run `run_id` is about to remove.
    pub(crate) async fn save_log(
        &self,
        container: &Container,
        run_id: &str,
    ) -> Result<(), Failure> {
        let service = container.service.to_lowercase().replace(['/', '@'], "_");
        let (directory, number) = (self.log_directory(), container.number.to_string());
        let arguments = [&container.id, &directory, &service, run_id, &number];
        let result = self.change(&[SAVE_LOG], &arguments, &[]).await;
        result.map_err(self.cannot(&format!("save the log of {}", container.name)))
    }

    /// The service of each saved log.
    pub(crate) async fn services_with_saved_logs(&self) -> Result<Vec<String>, Failure> {
        let files = self.shell.query(&[LIST_LOGS], &[&self.log_directory()]).await;
        let files = files.map_err(self.cannot("list the saved logs"))?;
        Ok(files.lines().filter_map(|file| Some(file.split_once('@')?.0.to_owned())).collect())
    }

    /// Reads the saved logs in time order.
    pub(crate) async fn saved_logs<'a>(&'a self, query: &'a LogQuery) -> io::Result<LogStream<'a>> {
        self.start_logs(&[DEFINE_MERGE, READ_LOGS], query, &[&self.log_directory()]).await
    }

    pub(crate) async fn delete_saved_logs(&self) -> Result<(), Failure> {
        let result = self.change(&[DELETE_LOGS], &[&self.log_directory()], &[]).await;
        result.map_err(self.cannot("delete the saved logs"))
    }

    fn log_directory(&self) -> String {
        self.state_path("logs")
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::host::shell::Shell;

    #[tokio::test]
    async fn saved_logs_are_private_bounded_and_replaced_by_the_next_run() -> io::Result<()> {
        const DOCKER: &str = r#"
timeout() { yes "2026-01-01T00:00:00.000000000Z $(printf %0968d 0)" | head -n 5000; }"#;
        let home = tempfile::tempdir()?;
        let directory = home.path().join("logs");
        for [id, service, run] in
            [["a", "web", "r1"], ["b", "web2", "r1"], ["c", "web", "r2"], ["d", "web", "r2"]]
        {
            let arguments = [id, &directory.to_string_lossy(), service, run, "1"];
            Shell::local().query(&[DOCKER, SAVE_LOG], &arguments).await?;
        }
        assert_eq!(fs::read_dir(&directory)?.count(), 3);
        for name in ["web2@r1@1@b", "web@r2@1@c", "web@r2@1@d"] {
            let file = fs::metadata(directory.join(name))?;
            assert_eq!((file.len(), file.permissions().mode() & 0o777), (4_194_000, 0o600));
        }
        Ok(())
    }
}
