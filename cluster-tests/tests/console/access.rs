//! Who gets through `tidepool console`, and what a host answers to a browser.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use serde_json::Value;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::clients::ChildGuard;
use tidepool_cluster_tests::output::{EXIT_INVALID, EXIT_UNAVAILABLE};

const OVERVIEW: &str = "GET /v1/overview";

/// Sends a request without a body. Returns the status and the whole response.
fn send(mut stream: impl Read + Write, line: &str, headers: &[&str]) -> (u16, String) {
    let headers = headers.join("\r\n");
    let request = format!("{line} HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    (response[9..12].parse().unwrap(), response)
}

#[test]
fn only_the_holder_of_the_link_gets_in_and_other_origins_are_refused() {
    let mut host = TestHost::empty();
    let mut console = host.command(["console", "--no-open"]);
    let mut console = ChildGuard(console.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(console.0.stdout.take().unwrap()).lines();
    let link: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
    let (_, token) = link["url"].as_str().unwrap().split_once("#token=").unwrap();
    let token = format!("Authorization: Bearer {token}");
    let ask = |line: &str, headers: &[&str]| {
        let stream = TcpStream::connect(link["listen"].as_str().unwrap()).unwrap();
        send(stream, line, headers)
    };
    let (local, token) = ("Host: localhost:1", token.as_str());

    let (status, page) = ask("GET /console/", &[local]);
    assert_eq!(status, 200, "{page}");
    for part in ["default-src 'none'", "frame-ancestors 'none'", "console.js"] {
        assert!(page.contains(part), "{part}: {page}");
    }
    assert_eq!(ask("GET /console/console.js", &[local]).0, 200);
    let cases: [(&str, &[&str], u16); 13] = [
        (OVERVIEW, &[local, token], 200),
        (OVERVIEW, &["Host: [::1]:1", token], 200),
        (OVERVIEW, &[local, token, "Origin: http://localhost:1"], 200),
        (OVERVIEW, &[local], 401),
        (OVERVIEW, &[local, &token[..token.len() - 1]], 401),
        ("GET /metrics", &[local], 401),
        ("GET /console/../v1/overview", &[local], 401),
        (OVERVIEW, &[local, token, "Origin: http://localhost:2"], 403),
        (OVERVIEW, &[local, token, "Origin: null"], 403),
        (OVERVIEW, &[local, token, "Sec-Fetch-Site: same-site"], 403),
        (OVERVIEW, &["Host: rebound.test:1", token], 403),
        (OVERVIEW, &["Host: localhost.test", token], 403),
        ("GET /console/", &["Host: rebound.test:1"], 403),
    ];
    for (line, headers, expected) in cases {
        let (status, response) = ask(line, headers);
        assert_eq!(status, expected, "{line} {headers:?}: {response}");
        assert!(!response.contains("access-control-"), "{response}");
    }

    let ask_host = |line: &str, header: &str| {
        let stream = UnixStream::connect(host.socket()).unwrap();
        send(stream, line, &[local, header])
    };
    let cross_site = "Sec-Fetch-Site: cross-site";
    assert_eq!(ask_host(OVERVIEW, "Sec-Fetch-Site: same-origin").0, 200);
    assert_eq!(ask_host(OVERVIEW, cross_site).0, 403);
    assert_eq!(ask_host("POST /v1/retention/plan", "Origin: null").0, 403);
    let (status, page) = ask_host("GET /console/", cross_site);
    assert!(
        status == 200 && page.contains("script-src 'self'"),
        "{page}"
    );

    host.stop_for_good();
    let open = host.cli(["console", "--listen", "0.0.0.0:0"]);
    assert_eq!(open.code, EXIT_INVALID, "{open:?}");
    assert_eq!(ask(OVERVIEW, &[local, token]).0, 503);
    assert_eq!(host.cli(["console", "--no-open"]).code, EXIT_UNAVAILABLE);
}
