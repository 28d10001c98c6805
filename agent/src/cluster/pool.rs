//! Chooses the pool that IPv4 subnets are taken from. Subnets avoid the host's routes, so a route
//! that covers the whole pool would leave none.

use api::error::Failure;
use codes::ErrorCode;
use ipam::subnet::Pool;
use ipnet::IpNet;
use overlay::kernel::current_netns::foreign_routes;
use tokio::task::spawn_blocking;

/// The requested pool, or else the first default that this host's routes and `other_routes` do not
/// cover.
///
/// # Errors
/// The text is invalid, or the routes cover the requested pool or all defaults.
pub(crate) async fn choose(
    requested: Option<&str>,
    other_routes: Vec<IpNet>,
) -> Result<Pool, Failure> {
    let requested = requested.map(str::parse::<Pool>).transpose();
    let requested = requested.map_err(|error| Failure::bad_request(ErrorCode::BadPool, error))?;
    let routes =
        || Vec::from_iter(foreign_routes().map(|route| route.destination).chain(other_routes));
    choose_among(requested, &spawn_blocking(routes).await.expect("it does not panic"))
}

fn choose_among(requested: Option<Pool>, routes: &[IpNet]) -> Result<Pool, Failure> {
    let routes = IpNet::aggregate(&routes.to_vec());
    let covering =
        |pool: &Pool| routes.iter().find(|route| route.contains(&IpNet::from(pool.net())));
    let refuse = |message: String| {
        Failure::bad_request(ErrorCode::BadPool, message)
            .hint("give --pool or pool= a private range that is in no manager's `ip route show table all`")
    };
    if let Some(pool) = requested {
        if let Some(route) = covering(&pool) {
            let net = pool.net();
            return Err(refuse(format!("the routes to {route} cover the pool {net}")));
        }
        return Ok(pool);
    }
    let mut defaults = DEFAULTS.into_iter().map(|pool| pool.parse().expect("a valid pool"));
    defaults.find(|pool| covering(pool).is_none()).ok_or_else(|| {
        refuse(format!("this host's routes cover all default pools: {}", DEFAULTS.join(", ")))
    })
}

/// The defaults, in order of preference. Docker gives its bridges none of these ranges.
const DEFAULTS: [&str; 3] = ["10.128.0.0/9", "172.16.0.0/16", "198.18.0.0/15"];

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(requested: Option<&str>, routes: &[&str]) -> Result<String, String> {
        let routes: Vec<_> = routes.iter().map(|route| route.parse().expect("a route")).collect();
        let requested = requested.map(|pool| pool.parse().expect("a pool"));
        choose_among(requested, &routes)
            .map(|pool| pool.to_string())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_first_default_with_a_free_part_is_chosen() {
        for (routes, pool) in [
            (&[][..], "10.128.0.0/9,20"),
            (&["10.128.0.0/10"], "10.128.0.0/9,20"),
            (&["10.0.0.0/8"], "172.16.0.0/16,24"),
            (&["10.128.0.0/10", "10.192.0.0/10"], "172.16.0.0/16,24"),
            (&["10.0.0.0/8", "172.16.0.0/12"], "198.18.0.0/15,24"),
        ] {
            assert_eq!(chosen(None, routes).as_deref(), Ok(pool), "{routes:?}");
        }
        assert!(chosen(None, &DEFAULTS).is_err_and(|error| error.contains("all default pools")));
    }

    #[test]
    fn a_requested_pool_is_kept_or_refused() {
        let requested = Some("10.64.0.0/16,26");
        assert_eq!(chosen(requested, &["10.64.0.0/17"]).as_deref(), Ok("10.64.0.0/16,26"));
        assert!(
            chosen(requested, &["10.0.0.0/8"]).is_err_and(|error| error.contains("10.0.0.0/8"))
        );
    }
}
