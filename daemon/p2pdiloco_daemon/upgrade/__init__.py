"""Opens what earlier releases have stored. No other package knows of those releases."""
