//! Tests of the runner itself: each kind of fault on a page fails that page's test.

use std::fs;
use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};

use crate::examples::Examples;
use crate::page::Page;
use crate::runner::{Runner, with_server};
use crate::{command_lines, private_host};

fn run(markdown: &str) -> Result<()> {
    let page = Page::parse("page.md", markdown)?;
    command_lines::check(&page)?;
    if page.commands.is_empty() {
        return Ok(());
    }
    with_server(page, Runner::run_rest)
}

fn ensure_rejected(markdown: &str, reason: &str) -> Result<()> {
    let error = run(markdown)
        .err()
        .with_context(|| format!("the page passed:\n{markdown}"))?;
    ensure!(
        format!("{error:#}").contains(reason),
        "{markdown}\nfailed for another reason: {error:#}"
    );
    Ok(())
}

fn block(code: &str) -> String {
    format!("```sh\n{code}\n```\n")
}

#[test]
fn blocks_share_one_shell_that_has_a_terminal() -> Result<()> {
    run(r#"
```sh
test -t 0 && test -t 1 && test -t 2
export COLOR=blue
cat >file <<END
# not output
END
```

1. In a list:

   ```sh
   for word in "$COLOR" 'two
   lines'; do
     echo \
       "$word"
   done
   # blue
   # two
   # l...
   cat file    # # not output
   ```

<!-- fails: the key does not exist -->
```sh
lictor kv get missing    # Error! No key exists at: missing
```

<!-- comments are not output -->
```sh
lictor keygen    # prints a key
```
"#)
}

#[test]
fn failing_command_fails_the_page() -> Result<()> {
    for (code, reason) in [
        (
            "true\nlictor kv get missing\ntrue",
            "page.md:3: lictor kv get missing: the command failed",
        ),
        ("lictor kv get missing | cat", "the command failed"),
        ("curl localhost:8500/v1/kv/missing", "404"),
        ("INDEX=$(true)", "the variable is empty"),
        ("false &\nwhile kill -0 $!; do :; done", "a background job failed"),
    ] {
        ensure_rejected(&block(code), reason)?;
    }
    ensure_rejected(
        &format!("<!-- fails: always -->\n{}", block("true")),
        "the command succeeded",
    )
}

#[test]
fn other_output_fails_the_page() -> Result<()> {
    for code in [
        "echo blue    # green",
        "echo blue    #",
        "echo a; echo b >&2\n# a",
    ] {
        ensure_rejected(&block(code), "the page shows")?;
    }
    Ok(())
}

#[test]
fn example_index_stands_for_one_real_index() -> Result<()> {
    let mut examples = Examples::default();
    examples.learn_numbers(100..200);

    examples.compare("key  100 101", "key    7 8")?;

    assert_eq!(examples.fill_in("get -at=100 1000")?, "get -at=7 1000");
    for (documented, printed) in [("100", "8"), ("102 102", "8 9"), ("200", "7"), ("103", "text")] {
        ensure!(
            examples.compare(documented, printed).is_err(),
            "{documented} matched {printed}"
        );
    }
    Ok(())
}

#[test]
fn commands_that_are_not_run_are_parsed() -> Result<()> {
    let not_run = |code| format!("<!-- not run: it needs a second host -->\n{}", block(code));
    run(&not_run(
        "false\nlictor kv get missing 2>errors  # it's not run\nlictor leave",
    ))?;
    run("After `lictor recover`, see `lictor kv -h` and `lictor kv get -at=INDEX KEY`.")?;

    for code in [
        "lictor kv get -nope key",
        "make && sudo lictor members \\\n  -nope",
        "KEY=$(TOKEN=1 lictor keygen -nope)",
        "raft-kv-demo -nope &",
    ] {
        ensure_rejected(&not_run(code), "nope")?;
    }
    for prose in [
        "Run `lictor kv\nnope`.",
        "| A |\n| --- |\n| `lictor members -nope` |",
    ] {
        ensure_rejected(prose, "nope")?;
    }
    ensure_rejected("Run `lictor recover -dry-run`.", "required")
}

#[test]
fn commands_cannot_be_hidden_from_the_runner() -> Result<()> {
    for (markdown, reason) in [
        ("```bash\nfalse\n```", "label the block"),
        ("```\nfalse\n```", "label the block"),
        ("    false", "label the block"),
        ("<!-- not run: -->\n```sh\nfalse\n```", "without a reason"),
        ("<!-- skip -->\n```sh\nfalse\n```", "unknown marker"),
        (
            "<!-- not run: stray -->\n\nText.\n\n```sh\nfalse\n```",
            "the command failed",
        ),
        ("```sh\necho 'open\n```", "invalid syntax"),
    ] {
        ensure_rejected(markdown, reason)?;
    }
    Ok(())
}

#[test]
fn fixed_ports_and_paths_need_a_private_host() -> Result<()> {
    for code in [
        "lictor agent -h",
        "lictor version -http-addr=127.0.0.1:8500",
        "ls /var/lib",
    ] {
        ensure_rejected(&block(code), "needs a private host")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root or user namespaces"]
fn private_host_has_its_own_ports_and_files() -> Result<()> {
    private_host::enter(|| {
        assert_eq!(std::process::id(), 1);
        TcpListener::bind("10.0.0.1:8500")?;
        assert_eq!(fs::read_dir("/var/log")?.count(), 0);
        assert!(fs::read_to_string("/etc/hosts")?.contains("consul"));
        assert!(tempfile::tempfile_in("/usr").is_err());
        Ok(())
    })
}
