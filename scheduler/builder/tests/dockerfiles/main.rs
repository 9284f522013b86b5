//! The parser, the plan and the steps of a build, without a daemon.

mod harness;

use tidepool_builder::MountSource;
use tidepool_dockerfile::pack_context;
use tidepool_dockerfile::plan::Plan;
use tidepool_proto::api::BuildSecret;

use self::harness::{Project, describe_request};

#[test]
fn plan_has_only_the_stages_and_images_that_the_target_reads() {
    let mut request = describe_request(
        "ARG TAG=1
         FROM --platform=$BUILDARCH tools:$TAG AS Tools
         FROM --platform=linux/s390x other AS unused
         RUN --security=insecure true
         FROM scratch AS wanted
         RUN --mount=from=tools,target=/t true
         COPY --from=example.test/lib /a /b
         FROM unused",
    );
    let refused = format!("{:?}", Plan::new(&request).err());
    assert!(refused.contains("for linux/s390x"), "{refused}");
    request.target = Some("WANTED".into());
    request.args = [("TAG".into(), "2".into()), ("TYPO".into(), String::new())].into();
    let plan = Plan::new(&request).unwrap();
    assert_eq!(Vec::from_iter(plan.stages), [0, 2]);
    assert_eq!(Vec::from_iter(plan.images), ["example.test/lib", "tools:2"]);
    assert_eq!(plan.warnings, ["no ARG uses the argument TYPO"]);
}

#[test]
fn client_finds_the_images_of_a_host_with_another_cpu() {
    for platform in ["linux/amd64", "linux/arm64"] {
        let request = describe_request(&format!("FROM --platform={platform} base"));
        assert_eq!(
            Vec::from_iter(Plan::list_possible_images(&request)),
            ["base"]
        );
    }
}

#[test]
fn plan_names_the_line_and_the_part_that_it_refuses() {
    for (line, words) in [
        ("RUN --network=host a", "--network=host"),
        ("RUN --device=gpu a", "--device"),
        ("RUN --mount=type=cache a", "needs a target"),
        (
            "RUN --mount=type=cache,dst=/a,uid=70000 a",
            "ids up to 65535",
        ),
        ("RUN --mount=type=tmpfs,dst=/a,size=big a", "size=big"),
        ("RUN --mount=dst=/a,mode=7 a", "no option \"mode\""),
        ("RUN --mount=type=secret,id=k,required a", "--secret id=k"),
        ("ADD https://example.test/a.git#main /", "Git"),
        ("ADD --parents a b", "no option \"parents\""),
        ("COPY --from=3 a b", "no stage 3"),
        ("COPY a", "a source and a destination"),
        ("HEALTHCHECK --interval=1M CMD a", "1M is no duration"),
        ("CMD [1]", "only strings"),
        ("ENV A", "NAME=VALUE"),
        ("FROM $NONE", "is empty"),
    ] {
        let plan = Plan::new(&describe_request(&format!("FROM a\n# note\n{line}")));
        let error = plan.err().expect(line).to_string();
        assert!(
            error.starts_with("line 3: ") && error.contains(words),
            "{error}"
        );
    }
}

#[test]
fn parser_survives_every_cut_of_a_dockerfile() {
    let text = "\u{feff}#escape=\\\nARG A=${B:-\"é\"}${C//é*/'x'}\nFROM a AS é\nCOPY --chmod='u+x' << É [\nÉ\n\
                RUN --mount=\"dst=/é\",type=tmpfs,size=1k é $((1 << 2)) \\\n <<-'é'\n\té\nONBUILD CMD []";
    assert!(Plan::new(&describe_request(text)).is_ok());
    for (at, c) in text.char_indices() {
        for rest in ["", &text[at + c.len_utf8()..]] {
            let _ = Plan::new(&describe_request(&format!("{}{rest}", &text[..at])));
        }
    }
}

#[test]
fn variables_are_trimmed_and_replaced() {
    for (word, value) in [
        ("${P#*/}:${P##*/}", "b/c.tar.gz:c.tar.gz"),
        ("${P%.*}:${P%%.*}", "a/b/c.tar:a/b/c"),
        (r"${P//\//-}:${P/?/x}", "a-b-c.tar.gz:x/b/c.tar.gz"),
        (r"${P%\*}${NONE#a}", "a/b/c.tar.gz"),
        (r"$1x$@'$P'\\", r"x$P\"),
    ] {
        let built = Project::new(&[]).build(&format!("ARG P=a/b/c.tar.gz\nLABEL v={word}\nUSER 1"));
        assert_eq!(built.image.config().labels["v"], value, "{word}");
    }
}

#[test]
fn child_stage_runs_triggers_and_resets_the_entrypoint() {
    let built = Project::new(&[]).build_request(&describe_request(
        "# escape=`\r\nFROM scratch AS a\r\nENTRYPOINT x\nCMD y\nVOLUME /v\nONBUILD WORKDIR `\r\n /c\\d\n\
         FROM a\nENTRYPOINT [ ]",
    ));
    let config = built.image.config();
    assert_eq!((config.cwd.as_str(), built.files.len()), (r"/c\d", 1));
    assert!(
        [config.entrypoint, config.cmd, config.on_build]
            .concat()
            .is_empty()
    );
}

#[test]
fn copy_follows_its_options() {
    let project = Project::new(&["top", "lib/a/keep", "lib/a/x.md", "lib/b/y.md"]);
    for (step, files) in [
        ("--chmod=771 top /n/", "/n 771, /n/top 771"),
        ("--chmod=a+X,g=u lib/b /n", "/n 755, /n/y.md 660"),
        ("lib/b top /n", "/n 755, /n/top 640, /n/y.md 640"),
        (
            "--parents l*/*/keep /",
            "/lib 750, /lib/a 750, /lib/a/keep 640",
        ),
        ("--parents lib/./**/y.md /", "/b 750, /b/y.md 640"),
        ("--exclude=**/*.md lib /", "/a 750, /a/keep 640, /b 750"),
        (
            "<<A <<'B' /\n\\\\'$N'\nA\n\\\\$N\nB",
            r"/A 644 \'', /B 644 \\$N",
        ),
    ] {
        assert_eq!(
            project.build(&format!("COPY {step}")).files.join(", "),
            files,
            "{step}"
        );
    }
}

#[test]
fn bind_mount_counts_for_the_cache_only_with_its_own_files() {
    let project = Project::new(&["read", "other"]);
    let build = || {
        project
            .build("WORKDIR /w\nRUN --mount=src=read,dst=../w/here a")
            .commands
    };
    let mount = build().remove(0).mounts.remove(0);
    assert_eq!(
        (mount.target.as_str(), mount.is_writable),
        ("/w/here", false)
    );
    assert!(
        matches!(mount.source, MountSource::Tree(t) if project.list_files(t) == ["/entry 640"])
    );
    for (file, runs) in [("other", 0), ("read", 1)] {
        std::fs::write(project.context.path().join(file), "new").unwrap();
        assert_eq!(build().len(), runs, "{file}");
    }
}

#[test]
fn secret_reaches_one_command_and_is_masked_in_pieces_of_output() {
    let mut request =
        describe_request("FROM scratch\nARG É=hun\nRUN --mount=type=secret,id=k,env=K a\nRUN b");
    request
        .secrets
        .insert("k".into(), BuildSecret("aHVudGVyMgo=".into()));
    let built = Project::new(&[]).build_request(&request);
    assert!(built.commands[0].env.contains(&b"K=hunter2\n".to_vec()));
    assert_eq!(built.output, "É=hun K=****\nÉ=hun");
    assert!(!format!("{request:?}").contains("aHVu"));
}

#[test]
fn context_lacks_ignored_paths_but_not_the_parents_of_exceptions() {
    let project = Project::new(&["ab/c/d", "e.log"]);
    for (ignore, kept) in [
        ("a**/d", "ab ab/c e.log"),
        ("x/../ab\n../e.log", "e.log"),
        ("*\n!**/d", "ab ab/c ab/c/d"),
        ("**.log\n/ab/[^x]/", "ab"),
    ] {
        let mut packed = Vec::new();
        pack_context(project.context.path(), ignore, &mut packed).unwrap();
        let mut archive = tar::Archive::new(&packed[..]);
        let entries = archive.entries().unwrap().map(Result::unwrap);
        let mut names = Vec::from_iter(entries.map(|e| e.path().unwrap().display().to_string()));
        names.sort();
        assert_eq!(names.join(" "), kept, "{ignore}");
    }
}

#[test]
fn directory_that_is_excluded_after_an_exception_gives_no_contents() {
    let context = tempfile::tempdir().unwrap();
    std::fs::create_dir(context.path().join("keys")).unwrap();
    std::fs::write(context.path().join("keys/a.json"), "sesame").unwrap();
    for (ignore, is_withheld) in [("*\n!*/*.json\nkeys", true), ("*\nkeys\n!*/*.json", false)] {
        let mut packed = Vec::new();
        let emptied = pack_context(context.path(), ignore, &mut packed).unwrap();
        assert_eq!(emptied.len(), usize::from(is_withheld));
        assert_ne!(packed.windows(6).any(|w| w == b"sesame"), is_withheld);
    }
}
