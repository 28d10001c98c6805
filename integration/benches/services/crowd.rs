//! Many hosts that join within seconds, as after a deployment: how long it takes, whom the cluster takes for dead meanwhile, and what its
//! agents cost afterwards.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Job, Lab, eventually};

use crate::{Effort, work};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Many hosts join at once\n");
    println!(
        "Everyone on this one machine. *Taken for dead* counts how often any agent says so of another; each is false. *Calm* is the last of them after the last join.\n"
    );
    println!(
        "| hosts | all have joined, s | taken for dead | calm after, s | one agent then, % of a core |\n|---|---|---|---|---|"
    );
    for count in effort.hosts {
        let lab = Lab::quiet(*count)?;
        let mut agents: Vec<Job> =
            lab.hosts().iter().map(|host| host.spawn_agent(&[])).collect::<Result<_>>()?;
        for host in lab.hosts() {
            eventually("an agent answers", LONG, || host.json(&["status"]))?;
        }
        let h1 = lab.host(1);
        h1.overlayd(&["init"])?.ok()?;
        let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
        let verdicts = || agents.iter().map(|a| a.stderr().matches(DOWN).count()).sum::<usize>();

        let begun = Instant::now();
        let join = ["join", &h1.address(), "--token", token.trim(), "--timeout", "120s"];
        let joining: Vec<Job> =
            lab.hosts().iter().skip(1).map(|host| host.spawn(&join)).collect::<Result<_>>()?;
        for job in joining {
            job.wait(LONG)?.ok()?;
        }
        let joined = begun.elapsed();
        let (begun, mut seen, mut calm) = (Instant::now(), verdicts(), Duration::ZERO);
        while begun.elapsed() < effort.calm {
            std::thread::sleep(Duration::from_millis(500));
            let now = verdicts();
            if now > seen {
                (seen, calm) = (now, begun.elapsed());
            }
        }
        let before = work::of_jobs(&agents)?;
        std::thread::sleep(effort.calm / 2);
        let share = (work::of_jobs(&agents)? - before) / (effort.calm / 2).as_secs_f64();
        drop(agents.pop());
        eventually("a true verdict is counted", LONG, || {
            ensure!(agents[0].stderr().contains(DOWN), "the first host says nothing");
            Ok(())
        })?;
        println!(
            "| {count} | {:.1} | {seen} | {:.1} | {:.1} |",
            joined.as_secs_f64(),
            calm.as_secs_f64(),
            100.0 * share / *count as f64
        );
    }
    Ok(())
}

/// What an agent logs of a member that is down, if it shares no network with it.
const DOWN: &str = "out of reach";
const LONG: Duration = Duration::from_secs(180);
