// The token that unlocks the data and the controls. It stays in the address, so a reload keeps it.
// A cookie would also go to every other port of 127.0.0.1, where another account may listen.

const token = new URLSearchParams(location.search).get("token");

export const hasToken = Boolean(token);
export const withToken = (path) => (token ? `${path}?${new URLSearchParams({ token })}` : path);
