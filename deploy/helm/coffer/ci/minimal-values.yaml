# Default values only.
{}
