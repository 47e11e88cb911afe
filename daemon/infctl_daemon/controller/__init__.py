"""The controller: one elected node daemon keeps the groups of templated pools as their specs say."""
