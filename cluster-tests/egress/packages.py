"""Small packages for real package managers, as files of the test's server."""

from pathlib import Path
from zipfile import ZipFile

from outside import run_script


def publish_wheels(files: Path, count: int) -> str:
    """Returns the command that installs them."""
    names = [f"small{number}" for number in range(count)]
    for name in names:
        directory, info = files / "simple" / name, f"{name}-1.0.dist-info"
        directory.mkdir(parents=True)
        with ZipFile(directory / f"{name}-1.0-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{name}.py", "value = 1\n" * 1000)
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
            wheel.writestr(f"{info}/RECORD", "")
    options = "-q --no-cache-dir --disable-pip-version-check -i https://api.good.test/simple"
    return f"pip install {options} --target $(mktemp -d) {' '.join(names)}"


def publish_others(files: Path) -> None:
    """Publishes a git repository, and a package each for npm, Go and apt."""
    script = r"""
        git init -q --bare -b main repo.git
        mkdir -p package go/good.test/small/@v deb/DEBIAN apt
        echo '{"name": "small", "version": "1.0.0"}' >package/package.json
        tar czf small.tgz package
        echo 'module good.test/small' >go/good.test/small/@v/v1.0.0.mod
        echo '{"Version": "v1.0.0"}' >go/good.test/small/@v/v1.0.0.info
        printf 'Package: small\nVersion: 1\nArchitecture: all\n' >deb/DEBIAN/control
        chmod 755 deb/DEBIAN; dpkg-deb -b deb apt/small.deb; cd apt
        { cat ../deb/DEBIAN/control; stat -c 'Size: %s' small.deb; echo 'Filename: small.deb'
          echo "SHA256: $(sha256sum <small.deb | cut -c-64)"; } >Packages"""
    run_script(script, files)
