//! Masks the parts of a health check that may hold a password: a command's arguments and output, and
//! a URL's query.

use std::collections::BTreeSet;

/// Masks a description that [`health_text`](crate::text::health_text) made. It takes text, because
/// a plan holds only text.
pub fn health(text: &str) -> String {
    // The timing comes last, and ` every ` occurs once in it.
    let (probe, timing) = text.split_at(text.rfind(" every ").unwrap_or(text.len()));
    if let Some(line) = probe.strip_prefix("exec ") {
        let name = program(line);
        let arguments = if name == line { String::new() } else { format!(" {MASK}") };
        return format!("exec {name}{arguments}{timing}");
    }
    let Some(target) = probe.strip_prefix("http ") else { return text.to_owned() };
    let (target, host) = target.split_at(target.find(' ').unwrap_or(target.len()));
    let (port, target) = target.split_at(target.find('/').unwrap_or(target.len()));
    let host = if host.contains('@') { format!(" (Host: {MASK})") } else { host.to_owned() };
    format!("http {port}{}{host}{timing}", path(target))
}

/// The program that a command line runs. For `sh -c`, that is the script's first word, or the shell
/// if that word is shell syntax such as `PASSWORD=x`.
pub fn program(line: &str) -> &str {
    let is_name =
        |word: &&str| word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+".contains(c));
    let mut words = line.split_whitespace();
    let Some(first) = words.next().filter(is_name) else { return MASK };
    let is_shell = matches!(first.rsplit('/').next(), Some("sh" | "ash" | "bash" | "dash"));
    let runs_script = is_shell && words.next() == Some("-c");
    words.next().filter(|word| runs_script && is_name(word)).unwrap_or(first)
}

/// An HTTP request target without its query, parameters or credentials.
pub fn path(target: &str) -> String {
    let end = target.find(['?', '#', ';']).map(|at| at + 1);
    let shown = &target[..end.unwrap_or(target.len())];
    match end {
        _ if shown.contains([':', '@', '=']) => format!("/{MASK}"),
        Some(_) => format!("{shown}{MASK}"),
        None => shown.to_owned(),
    }
}

/// The outcome of a failed check without the command's output: `status 1: TEXT` becomes `status 1`.
/// All other outcomes are overlayd's own text.
pub fn outcome(text: &str) -> &str {
    let Some(status) = text.strip_prefix("status ") else { return text };
    let rest = status.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-');
    if rest.starts_with(':') { &text[..text.len() - rest.len()] } else { text }
}

/// Cuts a backend's reason, or a message that quotes such reasons, where a command's output starts.
/// It takes text, because a stored event has only its message.
pub fn reason(text: &str) -> &str {
    let starts =
        text.match_indices("health check is failing: ").map(|(at, prefix)| at + prefix.len());
    starts.map(|at| at + outcome(&text[at..]).len()).min().map_or(text, |end| &text[..end])
}

/// Masks the words of `output` that repeat an argument of `command`. Shells and clients quote their
/// arguments in errors.
pub fn output(output: &str, command: &[String]) -> String {
    let line = command.join(" ");
    let programs = [program(&line), command.first().map_or("", |first| program(first))];
    // Whole arguments are masked first, because punctuation splits a password into words that are
    // too short to mask.
    let masked = without_words(output, &line, programs, ends_argument);
    without_words(&masked, &line, programs, ends_word)
}

/// Masks the words of `text` that occur in `line` but not in `programs`.
fn without_words(text: &str, line: &str, programs: [&str; 2], ends: fn(char) -> bool) -> String {
    // For an argument such as `-pSECRET`, the output may quote `SECRET` alone.
    let attached = line.split(ends).filter_map(|word| word.strip_prefix('-')?.get(1..));
    let mut secrets: BTreeSet<_> = line.split(ends).chain(attached).filter(may_be_secret).collect();
    for word in programs.iter().flat_map(|program| program.split(ends)) {
        secrets.remove(word);
    }
    let mut masked = String::with_capacity(text.len());
    for piece in text.split_inclusive(ends) {
        let word = piece.trim_end_matches(ends);
        masked.push_str(if secrets.contains(word) { MASK } else { word });
        masked.push_str(&piece[word.len()..]);
    }
    masked
}

fn ends_argument(c: char) -> bool {
    c.is_whitespace() || "'\"`=".contains(c)
}

fn ends_word(c: char) -> bool {
    !c.is_alphanumeric() && c != '-' && c != '_'
}

/// Whether a word may need masking. Very short words and those common to most health checks stay
/// visible, because a connection error is unreadable without them.
fn may_be_secret(word: &&str) -> bool {
    word.len() > 2 && !matches!(*word, "bin" | "http" | "https" | "localhost" | "127")
}

const MASK: &str = "***";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_health_check_shows_its_program_or_path_and_its_timing() {
        let timing = " every 5s, timeout 30s, 3 tries, start period 1m (every 5s)";
        for (probe, shown) in [
            ("exec pg_isready", "exec pg_isready"),
            ("exec redis-cli -a s3cret ping", "exec redis-cli ***"),
            ("exec /bin/sh -c mysqladmin ping -ps3cret", "exec mysqladmin ***"),
            ("exec /bin/sh -c PASS='s3 cret' psql", "exec /bin/sh ***"),
            ("exec check\n every s3cret", "exec check ***"),
            ("exec PASS=s3cret psql", "exec *** ***"),
            ("http 80/api/health (Host: shop)", "http 80/api/health (Host: shop)"),
            ("http 80/up?token=s3cret", "http 80/up?***"),
            ("http 80/up;s3cret (Host: me:s3cret@shop)", "http 80/up;*** (Host: ***)"),
            ("http 80/bot1:s3cret/up", "http 80/***"),
            ("tcp 80", "tcp 80"),
        ] {
            assert_eq!(health(&format!("{probe}{timing}")), format!("{shown}{timing}"));
        }
        assert_eq!(health("not checked"), "not checked");
    }

    #[test]
    fn a_reason_loses_only_the_output_of_a_command() {
        for (shown, output) in [
            ("status 1", ": s3cret, health check is failing: status 2: s3cret"),
            ("status -1", ": s3cret"),
            ("GET /up: 503); b (its health check is failing: status 1", ": s3cret)"),
            ("status 1); b (its health check is failing: timed out after 1 s)", ""),
        ] {
            let shown = format!("a (its health check is failing: {shown}");
            assert_eq!(reason(&format!("{shown}{output}")), shown);
        }
    }

    #[test]
    fn output_loses_the_arguments_that_it_repeats() {
        let script =
            "mysql -ps3cret -h localhost --key=a!b%c1 || curl http://admin:pa$$word@localhost/";
        let command = ["/bin/sh", "-c", script].map(String::from);
        for (said, shown) in [
            ("/bin/sh: 1: mysql: not found", "/bin/sh: 1: mysql: not found"),
            ("unknown option '-ps3cret'", "unknown option '***'"),
            ("password s3cret is wrong.", "password *** is wrong."),
            ("bad URL http://admin:pa$$word@localhost/", "bad URL ***"),
            ("invalid value 'a!b%c1'", "invalid value '***'"),
            ("exec: \"/bin/sh\": no such file", "exec: \"/bin/sh\": no such file"),
        ] {
            assert_eq!(output(said, &command), shown);
        }
    }
}
