"""A backend for deepagents: `create_deep_agent(backend=TidepoolBackend(sandbox))`."""

from deepagents.backends.protocol import ExecuteResponse, FileDownloadResponse, FileUploadResponse
from deepagents.backends.sandbox import BaseSandbox

from .. import Incident, InvalidError, MaskedError, Sandbox
from . import MAX_OUTPUT_BYTES, merge_output, translate_newlines
from .masks import MaskKeeper

FILE_ERRORS = {
    FileNotFoundError: "file_not_found",
    PermissionError: "permission_denied",
    IsADirectoryError: "is_directory",
    NotADirectoryError: "invalid_path",
}


class TidepoolBackend(BaseSandbox):
    """The image needs bash, grep and python3. The caller removes the sandbox.

    With `raise_on_mask`, each call in a masked sandbox raises `MaskedError`, which ends the run.
    """

    def __init__(
        self, sandbox: Sandbox, *, timeout: int = 30 * 60, raise_on_mask: bool = False
    ) -> None:
        self.sandbox = sandbox
        self._timeout = timeout
        self._mask = MaskKeeper(None, MaskedError if raise_on_mask else None)

    @property
    def id(self) -> str:
        return self.sandbox.id

    @property
    def incidents(self) -> tuple[Incident, ...]:
        return self._mask.list_incidents(self.sandbox)

    @property
    def masked(self) -> bool:
        """The machine may have changed a result. The harness's own results have no such field."""
        return any(incident.masked for incident in self.incidents)

    def execute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:
        timeout = self._timeout if timeout is None else timeout
        argv = merge_output(["bash", "-c", command])
        try:
            with self._mask.watch_blocking(self.sandbox):
                result = self.sandbox.exec(
                    argv, timeout=timeout or None, max_output=MAX_OUTPUT_BYTES
                )
        except (InvalidError, UnicodeEncodeError) as error:
            # The model can mend its command. A failure of the cluster still ends the run.
            return ExecuteResponse(f"Error executing command: {error}", 1)
        note = f"\nThe command timed out after {timeout} seconds." if result.timed_out else ""
        output = translate_newlines(result.text + result.error_text) + note
        return ExecuteResponse(output, result.code, result.truncated)

    def upload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        return [self._upload_file(path, content) for path, content in files]

    def download_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        return [self._download_file(path) for path in paths]

    def _upload_file(self, path: str, content: bytes) -> FileUploadResponse:
        if not path.startswith("/"):
            return FileUploadResponse(path, error="invalid_path")
        try:
            with self._mask.watch_blocking(self.sandbox):
                self.sandbox.files.write(path, content)
        except OSError as error:
            return FileUploadResponse(path, error=FILE_ERRORS.get(type(error), str(error)))
        return FileUploadResponse(path)

    def _download_file(self, path: str) -> FileDownloadResponse:
        if not path.startswith("/"):
            return FileDownloadResponse(path, error="invalid_path")
        try:
            with self._mask.watch_blocking(self.sandbox):
                return FileDownloadResponse(path, self.sandbox.files.read(path))
        except OSError as error:
            return FileDownloadResponse(path, error=FILE_ERRORS.get(type(error), str(error)))
