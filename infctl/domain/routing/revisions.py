"""Maps the revision in an endpoint of an older daemon to the content revision of the same files.

The older digest covers only the sizes of sharded weights, so a fine-tune shares it with its base model. It therefore
stands for a content revision only where the path of the files is the same too, and only one revision was seen there.
"""

MAX_REVISIONS = 1024


class Revisions:
    """Remembers launches that have ended too: their streams may still be looking for a worker."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str], set[str]] = {}  # content revisions by older digest and path
        self._older: set[tuple[str, str]] = set()  # the keys that an older daemon published

    def learn(self, revision: str, legacy_revision: str, path: str) -> None:
        """Note an endpoint. `path` is that of its tokenizer, which usually lies beside the weights."""
        revisions = self._known.setdefault((legacy_revision or revision, path), set())
        if legacy_revision:
            revisions.add(revision)
        else:
            self._older.add((revision, path))
        if len(self._known) > MAX_REVISIONS:
            oldest = next(iter(self._known))
            del self._known[oldest]
            self._older.discard(oldest)

    def resolve_stored(self, revision: str, path: str = "") -> str:
        """As `resolve`, for a stream from the store, whose `path` is known only while its launch is.

        Without it, take the paths that older daemons published with this revision, or else any, if they all agree.
        """
        keys = [key for key in self._known if key[0] == revision]
        older_keys = [key for key in keys if key in self._older]
        paths = [path] if path else [known_path for _, known_path in older_keys or keys]
        revisions = {self.resolve(revision, candidate) for candidate in paths}
        return revisions.pop() if len(revisions) == 1 else revision

    def resolve(self, revision: str, path: str) -> str:
        """Return the content revision that `revision` stands for, or `revision` itself."""
        revisions = self._known.get((revision, path), ())
        return next(iter(revisions)) if len(revisions) == 1 else revision
